import com.rabbitmq.stream.*;
import com.rabbitmq.stream.compression.Compression;
import io.netty.handler.ssl.SslContextBuilder;
import java.io.File;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.BooleanSupplier;
import java.util.stream.LongStream;

/** RabbitMQ's Java client for streams. Each message carries a number. Arguments name the cases to run; without any, all run. */
public class Streams {
  interface Case {
    void run(String stream) throws Exception;
  }

  record Delivery(String stream, long offset, long number, long timestamp) {}

  /** Collects what a consumer receives. */
  static class Inbox implements MessageHandler {
    final BlockingQueue<Delivery> deliveries = new LinkedBlockingQueue<>();

    public void handle(Context context, Message message) {
      long number = Long.parseLong(new String(message.getBodyAsBinary()));
      deliveries.add(new Delivery(context.stream(), context.offset(), number, context.timestamp()));
    }

    /** Demands the numbers from `from` up to, but without, `to`, and returns the last delivery. */
    Delivery expect(long from, long to) throws Exception {
      Delivery delivery = null;
      for (long number = from; number < to; number++) equal((delivery = next(deliveries)).number, number);
      return delivery;
    }
  }

  static final int PATIENCE_S = 60;
  static final Environment ENVIRONMENT = Environment.builder().uris(uris("rabbitmq-stream", "WARREN_TEST_STREAM")).build();
  /** The producers and consumers of the current case. */
  static final List<AutoCloseable> OPEN = new ArrayList<>();

  public static void main(String[] arguments) {
    Map<String, Case> cases = new LinkedHashMap<>();
    cases.put("confirms", Streams::confirms);
    for (Compression compression : Compression.values()) cases.put("sub-entries-" + compression, stream -> subEntries(stream, compression));
    cases.put("de-duplication", Streams::deduplication);
    cases.put("starts", Streams::starts);
    cases.put("tracking", Streams::tracking);
    cases.put("filtering", Streams::filtering);
    cases.put("single-active-consumer", Streams::singleActiveConsumer);
    cases.put("super-stream", Streams::superStream);
    cases.put("statistics", Streams::statistics);
    cases.put("deletion", Streams::deletion);
    cases.put("tls", Streams::tls);
    int status = 0;
    for (String name : arguments.length > 0 ? List.of(arguments) : cases.keySet()) {
      String stream = "interop." + System.getenv("RUN_ID") + "." + name;
      try {
        ENVIRONMENT.streamCreator().stream(stream).create();
        cases.get(name).run(stream);
        while (!OPEN.isEmpty()) OPEN.remove(0).close();
        if (ENVIRONMENT.streamExists(stream)) ENVIRONMENT.deleteStream(stream);
        System.out.println("ok " + name);
      } catch (Throwable error) {
        System.out.println("FAILED: " + name);
        error.printStackTrace(System.out);
        status = 1;
      }
    }
    // The client's threads still run.
    System.exit(status);
  }

  static void confirms(String stream) throws Exception {
    Inbox inbox = consume(consumer(stream));
    publish(producer(stream), 0, 20_000);
    equal(inbox.expect(0, 20_000).offset, 19_999L);
  }

  static void subEntries(String stream, Compression compression) throws Exception {
    publish(open(ENVIRONMENT.producerBuilder().stream(stream).subEntrySize(50).compression(compression).build()), 0, 1000);
    equal(consume(consumer(stream)).expect(0, 1000).offset, 999L);
    consume(consumer(stream).offset(OffsetSpecification.offset(525))).expect(525, 1000);
  }

  static void deduplication(String stream) throws Exception {
    try (Producer first = ENVIRONMENT.producerBuilder().stream(stream).name("importer").build()) {
      publish(first, 0, 100);
    }
    Producer second = open(ENVIRONMENT.producerBuilder().stream(stream).name("importer").build());
    equal(second.getLastPublishingId(), 99L);
    publish(second, 50, 150);
    equal(consume(consumer(stream)).expect(0, 150).offset, 149L);
  }

  static void starts(String stream) throws Exception {
    Producer producer = producer(stream);
    Inbox first = consume(consumer(stream));
    publish(producer, 0, 100);
    long time = first.expect(0, 100).timestamp;
    until("the clock has passed the last chunk's time", () -> System.currentTimeMillis() > time + 1);
    publish(producer, 100, 101);
    first.expect(100, 101);
    Inbox last = consume(consumer(stream).offset(OffsetSpecification.last()));
    Inbox next = consume(consumer(stream).offset(OffsetSpecification.next()));
    Inbox atOffset = consume(consumer(stream).offset(OffsetSpecification.offset(42)));
    Inbox atTime = consume(consumer(stream).offset(OffsetSpecification.timestamp(time + 1)));
    publish(producer, 101, 110);
    last.expect(100, 110);
    next.expect(101, 110);
    atOffset.expect(42, 110);
    atTime.expect(100, 110);
  }

  static void tracking(String stream) throws Exception {
    publish(producer(stream), 0, 100);
    try (Consumer first = tracked(consumer(stream)).messageHandler(new Inbox()).build()) {
      fails(NoOffsetException.class, () -> first.storedOffset());
      store(first, 59);
    }
    consume(tracked(consumer(stream))).expect(60, 100);
  }

  static void filtering(String stream) throws Exception {
    Producer producer = open(ENVIRONMENT.producerBuilder().stream(stream).filterValue(Streams::region).build());
    // Each call waits for its confirms, so no chunk has two values.
    for (long from = 0; from < 400; from += 100) publish(producer, from, from + 100);
    // The client's own filter lets everything pass, to show what the broker has skipped.
    consume(consumer(stream).filter().values("region-2").postFilter(message -> true).builder()).expect(200, 300);
    Inbox inbox = consume(consumer(stream).filter().values("region-3").matchUnfiltered().postFilter(message -> true).builder());
    inbox.expect(0, 100);
    inbox.expect(300, 400);
  }

  /** The filter value of a message. The first hundred have none. */
  static String region(Message message) {
    long hundred = Long.parseLong(new String(message.getBodyAsBinary())) / 100;
    return hundred == 0 ? null : "region-" + hundred;
  }

  static void singleActiveConsumer(String stream) throws Exception {
    Producer producer = producer(stream);
    Inbox active = new Inbox();
    Consumer first = tracked(consumer(stream)).singleActiveConsumer().messageHandler(active).build();
    Inbox waiting = consume(tracked(consumer(stream)).singleActiveConsumer());
    publish(producer, 0, 100);
    store(first, active.expect(0, 100).offset);
    equal(waiting.deliveries.size(), 0);
    first.close();
    publish(producer, 100, 200);
    waiting.expect(100, 200);
  }

  static void superStream(String stream) throws Exception {
    String name = stream + ".orders";
    ENVIRONMENT.streamCreator().name(name).superStream().bindingKeys("0", "1", "2").creator().create();
    ProducerBuilder builder = ENVIRONMENT.producerBuilder().superStream(name);
    try (Producer producer = builder.routing(message -> "" + message.getPublishingId() % 3).key().producerBuilder().build()) {
      Inbox first = new Inbox(), second = new Inbox();
      Set<String> ofFirst = ConcurrentHashMap.newKeySet(), ofSecond = ConcurrentHashMap.newKeySet();
      try (Consumer staying = member(name, first, ofFirst)) {
        until("the only member has all partitions", () -> ofFirst.size() == 3);
        try (Consumer leaving = member(name, second, ofSecond)) {
          until("the second member takes a partition over", () -> ofSecond.equals(Set.of(name + "-1")));
          equal(ofFirst, Set.of(name + "-0", name + "-2"));
          publish(producer, 0, 300);
          equal(partitions(first, 200), Map.of(name + "-0", 100, name + "-2", 100));
          equal(partitions(second, 100), Map.of(name + "-1", 100));
        }
        until("the partition returns", () -> ofFirst.size() == 3);
        equal(partitions(first, 100), Map.of(name + "-1", 100));
      }
    }
    ENVIRONMENT.deleteSuperStream(name);
    equal(ENVIRONMENT.streamExists(name + "-0"), false);
  }

  /** A member of a super stream's group. It keeps its partitions in `active`, and reads each from the beginning. */
  static Consumer member(String superStream, Inbox inbox, Set<String> active) {
    ConsumerUpdateListener listener = context -> {
      if (context.isActive()) active.add(context.stream());
      else active.remove(context.stream());
      return OffsetSpecification.first();
    };
    return ENVIRONMENT.consumerBuilder().superStream(superStream).name("billing").singleActiveConsumer().noTrackingStrategy()
        .consumerUpdateListener(listener).messageHandler(inbox).build();
  }

  /** Counts the next deliveries by partition. */
  static Map<String, Integer> partitions(Inbox inbox, int deliveries) throws Exception {
    Map<String, Integer> counts = new HashMap<>();
    for (int taken = 0; taken < deliveries; taken++) counts.merge(next(inbox.deliveries).stream, 1, Integer::sum);
    return counts;
  }

  static void statistics(String stream) throws Exception {
    fails(NoOffsetException.class, () -> ENVIRONMENT.queryStreamStats(stream).firstOffset());
    Producer producer = producer(stream);
    publish(producer, 0, 100);
    publish(producer, 100, 101);
    until("the last chunk is committed", () -> ENVIRONMENT.queryStreamStats(stream).committedChunkId() == 100);
    StreamStats stats = ENVIRONMENT.queryStreamStats(stream);
    equal(List.of(stats.firstOffset(), stats.committedOffset()), List.of(0L, 100L));
    fails(StreamDoesNotExistException.class, () -> ENVIRONMENT.queryStreamStats(stream + ".missing"));
  }

  static void deletion(String stream) throws Exception {
    CountDownLatch closed = new CountDownLatch(2);
    Resource.StateListener listener = context -> {
      if (context.currentState() == Resource.State.CLOSED) closed.countDown();
    };
    Inbox inbox = consume(consumer(stream).listeners(listener));
    publish(open(ENVIRONMENT.producerBuilder().stream(stream).listeners(listener).build()), 0, 10);
    inbox.expect(0, 10);
    ENVIRONMENT.deleteStream(stream);
    until("the client closes the producer and the consumer", () -> closed.getCount() == 0);
    ENVIRONMENT.streamCreator().stream(stream).create();
    publish(producer(stream), 10, 20);
    equal(consume(consumer(stream)).expect(10, 20).offset, 9L);
  }

  static void tls(String stream) throws Exception {
    var trust = SslContextBuilder.forClient().trustManager(new File(System.getenv("WARREN_TEST_CERTIFICATES"), "ca.pem")).build();
    var builder = Environment.builder().uris(uris("rabbitmq-stream+tls", "WARREN_TEST_STREAMS"));
    try (Environment secure = builder.tls().sslContext(trust).environmentBuilder().build()) {
      Inbox inbox = consume(secure.consumerBuilder().stream(stream).offset(OffsetSpecification.first()));
      publish(secure.producerBuilder().stream(stream).build(), 0, 1000);
      inbox.expect(0, 1000);
    }
  }

  static List<String> uris(String scheme, String variable) {
    return Arrays.stream(System.getenv(variable).split(",")).map(address -> scheme + "://guest:guest@" + address).toList();
  }

  static <T extends AutoCloseable> T open(T resource) {
    OPEN.add(resource);
    return resource;
  }

  static Producer producer(String stream) {
    return open(ENVIRONMENT.producerBuilder().stream(stream).build());
  }

  static ConsumerBuilder consumer(String stream) {
    return ENVIRONMENT.consumerBuilder().stream(stream).offset(OffsetSpecification.first());
  }

  static ConsumerBuilder tracked(ConsumerBuilder builder) {
    return builder.name("billing").manualTrackingStrategy().checkInterval(Duration.ZERO).builder();
  }

  static Inbox consume(ConsumerBuilder builder) {
    Inbox inbox = new Inbox();
    open(builder.messageHandler(inbox).build());
    return inbox;
  }

  /** Publishes the numbers from `from` up to, but without, `to`, each as body and as publishing id, and awaits the confirms. */
  static void publish(Producer producer, long from, long to) throws Exception {
    BlockingQueue<Short> codes = new LinkedBlockingQueue<>();
    LongStream.range(from, to).forEach(number -> {
      Message message = producer.messageBuilder().publishingId(number).addData(Long.toString(number).getBytes()).build();
      producer.send(message, status -> codes.add(status.getCode()));
    });
    for (long number = from; number < to; number++) equal(next(codes), Constants.RESPONSE_CODE_OK);
  }

  static void store(Consumer consumer, long offset) throws Exception {
    consumer.store(offset);
    until("the offset is stored", () -> {
      try {
        return consumer.storedOffset() == offset;
      } catch (NoOffsetException notYet) {
        return false;
      }
    });
  }

  static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
    return Objects.requireNonNull(queue.poll(PATIENCE_S, TimeUnit.SECONDS), "nothing arrived");
  }

  static void until(String what, BooleanSupplier condition) throws InterruptedException {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(PATIENCE_S);
    while (!condition.getAsBoolean()) {
      if (System.nanoTime() > deadline) throw new AssertionError("not in time: " + what);
      Thread.sleep(10);
    }
  }

  static void equal(Object actual, Object expected) {
    if (!Objects.equals(actual, expected)) throw new AssertionError("expected " + expected + ", got " + actual);
  }

  static void fails(Class<? extends Exception> expected, Runnable action) {
    try {
      action.run();
    } catch (RuntimeException error) {
      if (expected.isInstance(error)) return;
      throw error;
    }
    throw new AssertionError("expected " + expected);
  }
}
