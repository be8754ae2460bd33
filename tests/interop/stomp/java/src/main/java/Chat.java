import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.InetSocketAddress;
import java.net.URI;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.springframework.messaging.simp.SimpMessagingTemplate;
import org.springframework.messaging.simp.broker.BrokerAvailabilityEvent;
import org.springframework.messaging.simp.stomp.StompBrokerRelayMessageHandler;
import org.springframework.messaging.simp.stomp.StompCommand;
import org.springframework.messaging.simp.stomp.StompHeaderAccessor;
import org.springframework.messaging.simp.stomp.StompReactorNettyCodec;
import org.springframework.messaging.support.ExecutorSubscribableChannel;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.messaging.tcp.reactor.ReactorNettyTcpClient;

/**
 * A chat through Spring's relay, whose node scenarios/recovery.py kills. Its users talk in a room, a topic, and send
 * tickets to a durable queue that they all work on. Each ticket that got a receipt must arrive.
 */
public class Chat {
  static final String[] NODES = System.getenv("WARREN_TEST_STOMP").split(",");
  static final String ROOM = "/topic/interop." + System.getenv("RUN_ID");
  static final int RECEIPTS_PER_SESSION = 50;

  /** What the relay's threads have for the main thread, which owns the users. */
  static final BlockingQueue<Runnable> events = new LinkedBlockingQueue<>();
  static final ExecutorSubscribableChannel fromUsers = new ExecutorSubscribableChannel();
  static final List<User> users = Stream.of("ann", "bob", "cy", "dee").map(User::new).toList();
  static final Set<String> confirmed = new HashSet<>(), handled = new HashSet<>();
  /** The node to which the relay opens connections. */
  static volatile int node;
  static String tickets;
  static boolean isTalking = true;

  public static void main(String[] arguments) {
    try {
      tickets = "/queue/" + arguments[0];
      chat();
      System.exit(0);
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void chat() throws Exception {
    // The first node of AMQP_URLS will be killed. The queue is declared through it, so it also leads the queue.
    URI first = URI.create(System.getenv("AMQP_URLS").split(",")[0]);
    node = List.of(System.getenv("WARREN_TEST_AMQP").split(",")).indexOf(first.getHost() + ":" + first.getPort());
    var application = new SimpMessagingTemplate(startRelay());
    users.forEach(User::connect);
    untilAll("chat", User::chats);
    System.out.println("ready");

    untilAll("chat after the kill", user -> user.hasLostNode && user.chats());
    application.convertAndSend(ROOM, "announcement".getBytes(UTF_8));
    untilAll("hear the application, on the relay's own connection", user -> user.heard.contains("announcement"));
    System.out.println("recovered");

    isTalking = false;
    untilAll("have their receipts, and the confirmed tickets", user -> !user.awaitsReceipt && handled.containsAll(confirmed));
    System.out.println("done: " + confirmed.size() + " tickets confirmed, " + handled.size() + " handled");
  }

  /** Returns the channel on which the application sends. */
  static ExecutorSubscribableChannel startRelay() {
    ExecutorSubscribableChannel toUsers = new ExecutorSubscribableChannel(), fromApplication = new ExecutorSubscribableChannel();
    toUsers.subscribe(message -> events.add(() -> {
      var frame = StompHeaderAccessor.wrap(message);
      String body = new String((byte[]) message.getPayload(), UTF_8);
      users.stream().filter(user -> frame.getSessionId().equals(user.session)).forEach(user -> user.receive(frame, body));
    }));
    var relay = new StompBrokerRelayMessageHandler(fromUsers, toUsers, fromApplication, List.of("/topic", "/queue"));
    relay.setTcpClient(new ReactorNettyTcpClient<>(client -> client.remoteAddress(Chat::address), new StompReactorNettyCodec()));
    relay.setApplicationEventPublisher(event -> {
      if (event instanceof BrokerAvailabilityEvent broker && !broker.isBrokerAvailable()) node = (node + 1) % NODES.length;
    });
    relay.start();
    return fromApplication;
  }

  static InetSocketAddress address() {
    String[] address = NODES[node].split(":");
    return new InetSocketAddress(address[0], Integer.parseInt(address[1]));
  }

  static void untilAll(String what, Predicate<User> condition) throws InterruptedException {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(40);
    while (!users.stream().allMatch(condition)) {
      long left = deadline - System.nanoTime();
      Runnable event = left > 0 ? events.poll(left, TimeUnit.NANOSECONDS) : null;
      if (event == null) {
        long missing = confirmed.stream().filter(ticket -> !handled.contains(ticket)).count();
        throw new AssertionError("Not all users " + what + "; " + missing + " confirmed tickets have not arrived");
      }
      event.run();
    }
  }

  /** What a page with a STOMP client does. After each ERROR, it begins a new session and subscribes again. */
  static class User {
    final String name;
    /** Who has spoken in the room during this session. */
    final Set<String> heard = new HashSet<>();
    String session;
    int sessions, sent, receipts, deliveries;
    boolean hasLostNode, awaitsReceipt;

    User(String name) {
      this.name = name;
    }

    boolean chats() {
      return receipts >= RECEIPTS_PER_SESSION && users.stream().allMatch(user -> heard.contains(user.session));
    }

    void connect() {
      session = name + "-" + ++sessions;
      send(StompCommand.CONNECT, "", "accept-version", "1.2", "heart-beat", "0,0");
    }

    void receive(StompHeaderAccessor frame, String body) {
      if (frame.isHeartbeat()) return;
      switch (frame.getCommand()) {
        case CONNECTED -> {
          send(StompCommand.SUBSCRIBE, "", "id", "room", "destination", ROOM);
          send(StompCommand.SUBSCRIBE, "", "id", "tickets", "destination", tickets, "ack", "client-individual");
          talk();
        }
        case RECEIPT -> {
          confirmed.add(frame.getReceiptId());
          receipts++;
          talk();
        }
        case MESSAGE -> {
          if (frame.getDestination().equals(ROOM)) {
            heard.add(body);
          } else if (hasLostNode || ++deliveries % 2 == 0) {
            // Before the kill, every other ticket stays unacknowledged, so that the queue has something to lose.
            handled.add(body);
            send(StompCommand.ACK, "", "id", frame.getAck());
          }
        }
        case ERROR -> {
          // The relay reports a lost or refused connection with an ERROR of its own, which has no version.
          if (frame.getVersion() != null) throw new AssertionError("A node has sent ERROR " + frame.getMessage() + ": " + body);
          hasLostNode |= receipts > 0;
          session = null;
          receipts = 0;
          heard.clear();
          CompletableFuture.delayedExecutor(200, TimeUnit.MILLISECONDS, events::add).execute(this::connect);
        }
        default -> throw new AssertionError("An unexpected frame: " + frame);
      }
    }

    void talk() {
      awaitsReceipt = isTalking;
      if (!isTalking) return;
      String ticket = name + "/" + ++sent;
      send(StompCommand.SEND, session, "destination", ROOM);
      send(StompCommand.SEND, ticket, "destination", tickets, "persistent", "true", "receipt", ticket);
    }

    /** `headers` has names and values in turn. */
    void send(StompCommand command, String body, String... headers) {
      var frame = StompHeaderAccessor.create(command);
      frame.setSessionId(session);
      for (int at = 0; at < headers.length; at += 2) frame.setNativeHeader(headers[at], headers[at + 1]);
      if (frame.containsNativeHeader("destination")) frame.setDestination(frame.getFirstNativeHeader("destination"));
      frame.setLeaveMutable(true);
      fromUsers.send(MessageBuilder.createMessage(body.getBytes(UTF_8), frame.getMessageHeaders()));
    }
  }
}
