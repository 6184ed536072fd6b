package warrenmq;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.Delivery;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletionService;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/**
 * Publishers and consumers on many threads share one connection, so the frames of their channels interleave.
 * AMQP_URL names one node, and AMQP_CLUSTER_URLS the nodes of a cluster, separated by spaces.
 */
@Timeout(120)
class ConcurrencyTest {
    /** The number of publishing threads, and of consuming threads. */
    private static final int WORKERS = 8;
    /** Large enough that the frames of different channels interleave many times. */
    private static final int MESSAGES_PER_WORKER = 400;
    /** Small, so that the longer bodies need several frames. */
    private static final int FRAME_MAX = 8192;
    private static final int[] BODY_LENGTHS = {8, 20, 100, 100, 1000, 1000, 5000, 20000};

    enum QueueType { EXCLUSIVE, CLASSIC, QUORUM }

    @ParameterizedTest
    @EnumSource
    void threadsShareOneConnectionToOneNode(QueueType type) throws Exception {
        shareOneConnection(System.getenv().getOrDefault("AMQP_URL", "amqp://127.0.0.1"), type);
    }

    @ParameterizedTest
    @EnumSource
    void threadsShareOneConnectionToACluster(QueueType type) throws Exception {
        String cluster = System.getenv().getOrDefault("AMQP_CLUSTER_URLS", "").trim();
        assumeFalse(cluster.isEmpty(), "AMQP_CLUSTER_URLS names no nodes");
        String[] urls = cluster.split(" +");
        shareOneConnection(urls[type.ordinal() % urls.length], type);
    }

    private static void shareOneConnection(String url, QueueType type) throws Exception {
        ConnectionFactory factory = new ConnectionFactory();
        factory.setUri(url);
        factory.setAutomaticRecoveryEnabled(false);
        factory.setRequestedFrameMax(FRAME_MAX);
        Connection connection = factory.newConnection();
        ExecutorService threads = Executors.newFixedThreadPool(2 * WORKERS);
        try {
            Channel channel = connection.createChannel();
            boolean exclusive = type == QueueType.EXCLUSIVE;
            Map<String, Object> arguments = Map.of("x-queue-type", type == QueueType.QUORUM ? "quorum" : "classic");
            List<String> queues = new ArrayList<>();
            for (int worker = 0; worker < WORKERS; worker++) {
                String name = "concurrent-" + UUID.randomUUID();
                queues.add(channel.queueDeclare(name, !exclusive, exclusive, false, arguments).getQueue());
            }

            CompletionService<Void> results = new ExecutorCompletionService<>(threads);
            for (int index = 0; index < WORKERS; index++) {
                int worker = index;
                results.submit(() -> publishAll(connection.createChannel(), queues.get(worker), worker));
                results.submit(() -> consumeAll(connection.createChannel(), queues.get(worker), worker));
            }
            for (int finished = 0; finished < 2 * WORKERS; finished++) {
                results.take().get();
            }
            for (String queue : queues) {
                channel.queueDelete(queue);
            }
        } finally {
            threads.shutdownNow();
            connection.abort();
        }
    }

    /** The body of a message. The first 8 bytes name the message and determine all other bytes. */
    private static byte[] body(int worker, int number) {
        Random random = new Random(31L * number * WORKERS + worker);
        byte[] body = new byte[BODY_LENGTHS[(random.nextInt() & Integer.MAX_VALUE) % BODY_LENGTHS.length]];
        random.nextBytes(body);
        ByteBuffer.wrap(body).putInt(worker).putInt(number);
        return body;
    }

    /** Every third message has a header, because the broker handles such messages on a different path. */
    private static Map<String, Object> headers(int number) {
        return number % 3 == 0 ? Map.of("number", number) : null;
    }

    private static Void publishAll(Channel channel, String queue, int worker) throws Exception {
        channel.confirmSelect();
        for (int number = 0; number < MESSAGES_PER_WORKER; number++) {
            AMQP.BasicProperties properties =
                    new AMQP.BasicProperties.Builder().deliveryMode(2).headers(headers(number)).build();
            channel.basicPublish("", queue, properties, body(worker, number));
        }
        assertTrue(channel.waitForConfirms(), "all messages are confirmed");
        return null;
    }

    /** Expects the messages of one worker, intact and in order. */
    private static Void consumeAll(Channel channel, String queue, int worker) throws Exception {
        BlockingQueue<Optional<Delivery>> deliveries = new LinkedBlockingQueue<>();
        channel.basicQos(50);
        channel.basicConsume(
                queue,
                false,
                (tag, delivery) -> deliveries.add(Optional.of(delivery)),
                tag -> deliveries.add(Optional.empty()),
                (tag, signal) -> deliveries.add(Optional.empty()));
        BitSet seen = new BitSet();
        int last = -1;
        while (seen.cardinality() < MESSAGES_PER_WORKER) {
            Delivery delivery = deliveries.take()
                    .orElseThrow(() -> new AssertionError("the consumer ended", channel.getCloseReason()));
            int number = ByteBuffer.wrap(delivery.getBody()).getInt(4);
            assertArrayEquals(body(worker, number), delivery.getBody(), "the body of message " + number);
            Map<String, Object> headers = delivery.getProperties().getHeaders();
            Object header = headers == null ? null : headers.get("number");
            assertEquals(headers(number) == null ? null : number, header, "the header of message " + number);
            // A leader election on an overloaded cluster can redeliver messages, which can then arrive in any order.
            if (!delivery.getEnvelope().isRedeliver()) {
                assertTrue(number > last && !seen.get(number), "message " + number + " follows message " + last);
                last = number;
            }
            seen.set(number);
            channel.basicAck(delivery.getEnvelope().getDeliveryTag(), false);
        }
        return null;
    }
}
