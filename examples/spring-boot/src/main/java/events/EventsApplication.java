package events;

import java.util.Scanner;
import java.util.concurrent.ThreadLocalRandom;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.messaging.handler.annotation.Header;

/** Publishes each pair of words of the standard input as a customer's event, and processes the events in order. */
@SpringBootApplication
public class EventsApplication {
    @Bean
    Queue events() {
        return QueueBuilder.durable("spring.events").quorum()
            .withArgument("x-message-group-by", "header:customer").build();
    }

    @RabbitListener(queues = "spring.events", concurrency = "4")
    void process(String event, @Header("customer") String customer) throws InterruptedException {
        // The work takes a random time, which would reorder the events of a plain queue.
        Thread.sleep(ThreadLocalRandom.current().nextInt(50));
        System.out.println("processed " + customer + " " + event);
    }

    public static void main(String[] args) {
        var template = SpringApplication.run(EventsApplication.class, args).getBean(RabbitTemplate.class);
        var input = new Scanner(System.in);
        while (input.hasNext()) {
            String customer = input.next();
            Object event = input.next();
            template.invoke(channel -> {
                channel.convertAndSend("spring.events", event, message -> {
                    message.getMessageProperties().setHeader("customer", customer);
                    return message;
                });
                channel.waitForConfirmsOrDie(30_000);
                return null;
            });
        }
    }
}
