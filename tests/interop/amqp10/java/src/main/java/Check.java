import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;

/** The broker's address, unique names, and assertions. */
class Check {
  static final String URL = System.getenv("AMQP_URLS").split(",")[0];

  interface Action {
    void run() throws Exception;
  }

  /** Runs a program and exits, even if a client's threads still run. */
  static void run(Action program) {
    try {
      program.run();
      System.exit(0);
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static String name(String label) {
    return "interop." + System.getenv("RUN_ID") + "." + label;
  }

  static void equal(Object actual, Object expected) {
    if (!Objects.equals(actual, expected)) throw new AssertionError("expected " + expected + ", got " + actual);
  }

  static void fails(Class<? extends Exception> expected, Action action) throws Exception {
    try {
      action.run();
    } catch (Exception error) {
      if (expected.isInstance(error)) return;
      throw error;
    }
    throw new AssertionError("expected " + expected);
  }

  static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
    return Objects.requireNonNull(queue.poll(60, TimeUnit.SECONDS), "nothing arrived");
  }
}
