// A work queue: Jobs send SECONDS... | Jobs work

import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DeliverCallback;
import com.rabbitmq.client.MessageProperties;

void send(Channel channel, int[] jobs) throws Exception {
    channel.confirmSelect();
    for (int job : jobs) {
        channel.basicPublish("", "jobs", MessageProperties.PERSISTENT_BASIC, Integer.toString(job).getBytes(UTF_8));
        channel.waitForConfirmsOrDie(60_000);
        IO.println("sent " + job);
    }
}

void work(Channel channel) throws Exception {
    DeliverCallback onJob = (consumerTag, delivery) -> {
        int job = Integer.parseInt(new String(delivery.getBody(), UTF_8));
        IO.println("started " + job);
        try {
            Thread.sleep(job * 1000L);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
            return;
        }
        channel.basicAck(delivery.getEnvelope().getDeliveryTag(), false);
        IO.println("finished " + job);
    };
    var cancelled = new CountDownLatch(1);
    channel.basicQos(1);
    channel.basicConsume("jobs", false /* autoAck */, onJob, consumerTag -> cancelled.countDown());
    IO.println("ready");
    cancelled.await();
}

void main(String[] args) throws Exception {
    var factory = new ConnectionFactory();
    factory.setUri(System.getenv().getOrDefault("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f"));
    try (var connection = factory.newConnection()) {
        var channel = connection.createChannel();
        channel.queueDeclare("jobs", true /* durable */, false, false, Map.of("x-queue-type", "quorum"));
        if (args.length >= 1 && args[0].equals("send")) {
            send(channel, Arrays.stream(args).skip(1).mapToInt(Integer::parseUnsignedInt).toArray());
        } else if (args.length == 1 && args[0].equals("work")) {
            work(channel);
        } else {
            throw new IllegalArgumentException("usage: Jobs send SECONDS... | Jobs work");
        }
    }
}
