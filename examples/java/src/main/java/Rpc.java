// RPC: Rpc call TEXT | Rpc serve

import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DeliverCallback;

final String REPLY_TO = "amq.rabbitmq.reply-to";

String call(Channel channel, String text) throws Exception {
    String requestId = UUID.randomUUID().toString();
    var result = new CompletableFuture<String>();
    DeliverCallback onReply = (consumerTag, reply) -> {
        if (requestId.equals(reply.getProperties().getCorrelationId())) {
            result.complete(new String(reply.getBody(), UTF_8));
        }
    };
    channel.basicConsume(REPLY_TO, true /* autoAck */, onReply, consumerTag -> result.cancel(false));
    var request = new BasicProperties.Builder().replyTo(REPLY_TO).correlationId(requestId).expiration("60000");
    channel.basicPublish("", "uppercase", request.build(), text.getBytes(UTF_8));
    return result.get(60, TimeUnit.SECONDS);
}

void serve(Channel channel) throws Exception {
    DeliverCallback onRequest = (consumerTag, request) -> {
        String result = new String(request.getBody(), UTF_8).toUpperCase(Locale.ROOT);
        var reply = new BasicProperties.Builder().correlationId(request.getProperties().getCorrelationId());
        channel.basicPublish("", request.getProperties().getReplyTo(), reply.build(), result.getBytes(UTF_8));
        channel.basicAck(request.getEnvelope().getDeliveryTag(), false);
    };
    var cancelled = new CountDownLatch(1);
    channel.basicQos(10);
    channel.basicConsume("uppercase", false /* autoAck */, onRequest, consumerTag -> cancelled.countDown());
    IO.println("ready");
    cancelled.await();
}

void main(String[] args) throws Exception {
    var factory = new ConnectionFactory();
    factory.setUri(System.getenv().getOrDefault("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f"));
    try (var connection = factory.newConnection()) {
        var channel = connection.createChannel();
        channel.queueDeclare("uppercase", true /* durable */, false, false, null);
        if (args.length == 2 && args[0].equals("call")) {
            IO.println(call(channel, args[1]));
        } else if (args.length == 1 && args[0].equals("serve")) {
            serve(channel);
        } else {
            throw new IllegalArgumentException("usage: Rpc call TEXT | Rpc serve");
        }
    }
}
