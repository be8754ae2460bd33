import com.rabbitmq.client.amqp.*;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** RabbitMQ's Java client for AMQP 1.0: topology, retries and dead letters, pausing, a filtered stream, and RPC. */
public class Official {
  record Delivery(Consumer.Context context, Message message) {}

  final Connection connection = connect();
  final Management management = connection.management();
  final LinkedBlockingQueue<Delivery> deliveries = new LinkedBlockingQueue<>();

  public static void main(String[] arguments) {
    Check.run(() -> {
      Official program = new Official();
      program.retries();
      program.pause();
      program.stream();
      program.rpc();
      program.refusals();
      program.connection.close();
    });
  }

  static Connection connect() {
    return new AmqpEnvironmentBuilder().build().connectionBuilder().uri(Check.URL).build();
  }

  static Publisher.Status publish(Publisher publisher, Message message) throws InterruptedException {
    var outcomes = new LinkedBlockingQueue<Publisher.Status>();
    publisher.publish(message, context -> outcomes.add(context.status()));
    return Check.next(outcomes);
  }

  ConsumerBuilder consumer(String queue) {
    return connection.consumerBuilder().queue(queue).messageHandler((context, message) -> deliveries.add(new Delivery(context, message)));
  }

  void retries() throws Exception {
    String name = Check.name("заказы/new"), dead = management.queue().exclusive(true).declare().name();
    Map<String, Object> match = Map.of("region", "north");
    management.exchange(name).type(Management.ExchangeType.HEADERS).declare();
    management.queue(name).deadLetterExchange("").deadLetterRoutingKey(dead).quorum().queue().declare();
    management.binding().sourceExchange(name).destinationQueue(name).arguments(match).bind();
    Publisher publisher = connection.publisherBuilder().exchange(name).build();
    Check.equal(publish(publisher, publisher.message().messageId(7L).property("region", "north")), Publisher.Status.ACCEPTED);
    management.unbind().sourceExchange(name).destinationQueue(name).arguments(match).unbind();
    Check.equal(publish(publisher, publisher.message().property("region", "north")), Publisher.Status.RELEASED);

    try (Consumer worker = consumer(name).build(); Consumer undertaker = consumer(dead).build()) {
      Check.next(deliveries).context.requeue(Map.of("x-opt-tried", List.of("a", "b")));
      Delivery second = Check.next(deliveries);
      Check.equal(second.message.annotation("x-acquired-count"), 1L);
      Check.equal(second.message.deliveryCount(), 0L);
      long before = System.currentTimeMillis();
      second.context.delayedRetry(Duration.ofMillis(500), true);
      Delivery third = Check.next(deliveries);
      Check.equal(System.currentTimeMillis() - before >= 450, true);
      third.context.discard(Map.of("x-opt-reason", "no stock"));
      Message letter = Check.next(deliveries).message;
      Check.equal(letter.messageIdAsLong(), 7L);
      Check.equal(letter.deliveryCount(), 2L);
      Check.equal(letter.annotation("x-first-death-queue"), name);
      Check.equal(letter.annotation("x-opt-tried"), List.of("a", "b"));
      Check.equal(letter.annotation("x-opt-reason"), "no stock");
    }
    management.queueDelete(name);
    management.exchangeDelete(name);
  }

  void pause() throws Exception {
    String name = management.queue(Check.name("pause")).quorum().queue().declare().name();
    Publisher publisher = connection.publisherBuilder().queue(name).build();
    try (Consumer consumer = consumer(name).initialCredits(10).build()) {
      consumer.pause();
      for (long id = 0; id < 999; id++) publisher.publish(publisher.message().messageId(id), context -> {});
      Check.equal(publish(publisher, publisher.message().messageId(999L)), Publisher.Status.ACCEPTED);
      Check.equal(management.queueInfo(name).messageCount(), 1000L);
      consumer.unpause();
      for (long id = 0; id < 1000; id++) {
        Delivery delivery = Check.next(deliveries);
        Check.equal(delivery.message.messageIdAsLong(), id);
        delivery.context.accept();
      }
    }
    management.queueDelete(name);
  }

  void stream() throws Exception {
    String name = management.queue(Check.name("stream")).stream().queue().declare().name();
    Publisher publisher = connection.publisherBuilder().queue(name).build();
    for (int price = 0; price < 10; price++) {
      publish(publisher, publisher.message().subject(price % 2 == 0 ? "order.new" : "refund").property("price", price));
    }
    var filter = consumer(name).stream().offset(3).filter().sql("p.subject LIKE 'order.%' AND price <> 6");
    try (Consumer consumer = filter.stream().builder().build()) {
      for (long offset : new long[] {4, 8}) Check.equal(Check.next(deliveries).message.annotation("x-stream-offset"), offset);
    }
    management.queueDelete(name);
  }

  void rpc() throws Exception {
    String name = management.queue(Check.name("rpc")).quorum().queue().declare().name();
    try (Connection server = connect();
        Requester requester = connection.requesterBuilder().requestAddress().queue(name).requester().build()) {
      server.responderBuilder().requestQueue(name)
          .handler((context, request) -> context.message().subject(request.subject() + " " + context.isRequesterAlive(request)))
          .build();
      Check.equal(requester.publish(requester.message().subject("alive:")).get(60, TimeUnit.SECONDS).subject(), "alive: true");
    }
    management.queueDelete(name);
  }

  void refusals() throws Exception {
    String name = Check.name("full");
    Check.fails(AmqpException.AmqpEntityDoesNotExistException.class, () -> consumer(name).build());
    Check.fails(AmqpException.AmqpEntityDoesNotExistException.class, () -> management.queuePurge(name));
    management.queue(name).maxLength(1).overflowStrategy(Management.OverflowStrategy.REJECT_PUBLISH).declare();
    Check.fails(AmqpException.class, () -> management.queue(name).maxLength(2).declare());
    var causes = new LinkedBlockingQueue<Throwable>();
    Publisher publisher = connection.publisherBuilder().queue(name).listeners(context -> {
      if (context.failureCause() != null) causes.add(context.failureCause());
    }).build();
    Check.equal(publish(publisher, publisher.message()), Publisher.Status.ACCEPTED);
    Check.equal(publish(publisher, publisher.message()), Publisher.Status.REJECTED);
    management.queueDelete(name);
    Check.equal(Check.next(causes).getClass(), AmqpException.AmqpEntityDoesNotExistException.class);
  }
}
