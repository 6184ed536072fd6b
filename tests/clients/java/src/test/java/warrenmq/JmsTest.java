package warrenmq;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.jms.BytesMessage;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TextMessage;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Stories through Qpid JMS, which speaks AMQP 1.0. */
@Timeout(60)
class JmsTest {
    private static final long PATIENCE_MS = 20_000;
    private static final long SHORT_MS = 300;

    private final String name = "jms-" + UUID.randomUUID();
    private BreakableLink link;
    private com.rabbitmq.client.Connection old;
    private Connection connection;

    @BeforeEach
    void open() throws Exception {
        com.rabbitmq.client.ConnectionFactory factory = new com.rabbitmq.client.ConnectionFactory();
        factory.setHost(Amqp10Test.broker().getHost());
        factory.setPort(Amqp10Test.broker().getPort());
        old = factory.newConnection();
        old.createChannel().queueDeclare(name, true, false, false, Map.of("x-queue-type", "quorum"));
        link = new BreakableLink(Amqp10Test.broker().getHost(), Amqp10Test.broker().getPort());
        String options = "?failover.reconnectDelay=50&failover.useReconnectBackOff=false";
        String url = "failover:(amqp://127.0.0.1:" + link.port() + ")" + options;
        connection = new JmsConnectionFactory("guest", "guest", url).createConnection();
        connection.start();
    }

    @AfterEach
    void close() throws Exception {
        connection.close();
        old.createChannel().queueDelete(name);
        old.close();
        link.close();
    }

    private static Queue queue(Session session, String name) throws JMSException {
        return session.createQueue("/queues/" + name);
    }

    @Test
    void messagesOfAllKindsComeBackWithTheirProperties() throws Exception {
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageProducer producer = session.createProducer(queue(session, name));
        TextMessage text = session.createTextMessage("one");
        text.setIntProperty("number", 7);
        text.setJMSCorrelationID("c");
        text.setJMSPriority(9);
        producer.send(text);
        BytesMessage bytes = session.createBytesMessage();
        bytes.writeBytes(new byte[] {1, 2, 3});
        producer.send(bytes);
        MessageConsumer consumer = session.createConsumer(queue(session, name));
        TextMessage first = (TextMessage) consumer.receive(PATIENCE_MS);
        assertEquals("one 7 c", first.getText() + " " + first.getIntProperty("number") + " " + first.getJMSCorrelationID());
        assertEquals(text.getJMSMessageID(), first.getJMSMessageID());
        assertArrayEquals(new byte[] {1, 2, 3}, ((BytesMessage) consumer.receive(PATIENCE_MS)).getBody(byte[].class));
        assertNull(consumer.receive(SHORT_MS));
    }

    @Test
    void whatIsNotAcknowledgedComesAgain() throws Exception {
        Session session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
        session.createProducer(queue(session, name)).send(session.createTextMessage("one"));
        MessageConsumer consumer = session.createConsumer(queue(session, name));
        assertNotNull(consumer.receive(PATIENCE_MS));
        session.recover();
        Message again = consumer.receive(PATIENCE_MS);
        assertTrue(again.getJMSRedelivered());
        assertEquals(2, again.getIntProperty("JMSXDeliveryCount"));
        again.acknowledge();
        assertNull(consumer.receiveNoWait());
        session.close();
        assertEquals(0, old.createChannel().messageCount(name));
    }

    @Test
    void aConsumerPerMessageLosesNothing() throws Exception {
        // More than the default delivery limit of a quorum queue, which is 20.
        int count = 30;
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageProducer producer = session.createProducer(queue(session, name));
        for (int number = 0; number < count; number++) {
            producer.send(session.createTextMessage("m" + number));
        }
        Set<String> received = new HashSet<>();
        for (int number = 0; number < count; number++) {
            try (MessageConsumer consumer = session.createConsumer(queue(session, name))) {
                TextMessage message = (TextMessage) consumer.receive(PATIENCE_MS);
                assertEquals(1, message.getIntProperty("JMSXDeliveryCount"));
                received.add(message.getText());
            }
        }
        assertEquals(count, received.size());
    }

    @Test
    void browsersSelectorsAndTopicsAreRefused() throws Exception {
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Queue queue = queue(session, name);
        session.createProducer(queue).send(session.createTextMessage("one"));
        assertThrows(JMSException.class, () -> session.createBrowser(queue).getEnumeration());
        assertThrows(JMSException.class, () -> session.createConsumer(queue, "colour = 'blue'"));
        assertThrows(JMSException.class, () -> session.createConsumer(session.createTopic(name)));
        assertThrows(JMSException.class, () -> session.createProducer(session.createTopic(name)));
        assertEquals(1, old.createChannel().messageCount(name));
    }

    @Test
    void requestsAreAnsweredToATemporaryQueue() throws Exception {
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        TemporaryQueue answers = session.createTemporaryQueue();
        TextMessage request = session.createTextMessage("request");
        request.setJMSReplyTo(answers);
        session.createProducer(queue(session, name)).send(request);
        Message asked = session.createConsumer(queue(session, name)).receive(PATIENCE_MS);
        session.createProducer(asked.getJMSReplyTo()).send(session.createTextMessage("answer"));
        assertEquals("answer", ((TextMessage) session.createConsumer(answers).receive(PATIENCE_MS)).getText());
    }

    @Test
    void aSessionGoesOnWhenItsConnectionWasCut() throws Exception {
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageProducer producer = session.createProducer(queue(session, name));
        MessageConsumer consumer = session.createConsumer(queue(session, name));
        for (String body : new String[] {"one", "two", "three"}) {
            producer.send(session.createTextMessage(body));
            TextMessage received = (TextMessage) consumer.receive(PATIENCE_MS);
            // One whose acknowledgement did not arrive comes again.
            while (!received.getText().equals(body)) {
                assertTrue(received.getJMSRedelivered());
                received = (TextMessage) consumer.receive(PATIENCE_MS);
            }
            link.cut();
        }
    }
}
