// Publish/subscribe: News publish TOPIC TEXT | News subscribe PATTERN

import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DeliverCallback;

void publish(Channel channel, String topic, String text) throws Exception {
    channel.confirmSelect();
    channel.basicPublish("news", topic, null, text.getBytes(UTF_8));
    channel.waitForConfirmsOrDie(60_000);
}

void subscribe(Channel channel, String pattern) throws Exception {
    DeliverCallback onNews = (consumerTag, delivery) ->
        IO.println(delivery.getEnvelope().getRoutingKey() + ": " + new String(delivery.getBody(), UTF_8));
    var cancelled = new CountDownLatch(1);
    String queue = channel.queueDeclare("", false, true /* exclusive */, false, null).getQueue();
    channel.queueBind(queue, "news", pattern);
    channel.basicConsume(queue, true /* autoAck */, onNews, consumerTag -> cancelled.countDown());
    IO.println("ready");
    cancelled.await();
}

void main(String[] args) throws Exception {
    var factory = new ConnectionFactory();
    factory.setUri(System.getenv().getOrDefault("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f"));
    try (var connection = factory.newConnection()) {
        var channel = connection.createChannel();
        channel.exchangeDeclare("news", "topic", true /* durable */);
        if (args.length == 3 && args[0].equals("publish")) {
            publish(channel, args[1], args[2]);
        } else if (args.length == 2 && args[0].equals("subscribe")) {
            subscribe(channel, args[1]);
        } else {
            throw new IllegalArgumentException("usage: News publish TOPIC TEXT | News subscribe PATTERN");
        }
    }
}
