import static com.google.protobuf.ByteString.copyFromUtf8;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.SecureRandom;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import quorate.v1.KvGrpc;
import quorate.v1.KvOuterClass.*;
import quorate.v1.WatchGrpc;
import quorate.v1.WatchOuterClass.WatchRequest;

/** One session on generated stubs; see docs/guide/grpc.md. Use one instance per thread. */
public final class Example {
  private static final int ATTEMPTS_MAX = 5;
  private static final Rung LINEARIZABLE = rung(Level.LEVEL_LINEARIZABLE).build();
  private static final Rung QUORUM = rung(Level.LEVEL_EVENTUAL).setCopies(Copies.COPIES_QUORUM).build();

  private final KvGrpc.KvBlockingStub kv;
  private final long clientId = new SecureRandom().nextLong() | 1;
  private long sequence;
  private ByteString token = ByteString.EMPTY;

  private Example(ManagedChannel channel) {
    kv = KvGrpc.newBlockingStub(channel);
  }

  public static void main(String[] args) throws Exception {
    String config = Files.readString(Path.of("service-config.json"));
    ManagedChannel channel =
        Grpc.newChannelBuilder("dns:///" + args[0], InsecureChannelCredentials.create())
            .defaultServiceConfig(new Gson().fromJson(config, new TypeToken<Map<String, ?>>() {}))
            .build();
    try {
      long revision = new Example(channel).levels();
      siblings(new Example(channel), new Example(channel));
      watch(channel, revision);
    } finally {
      channel.shutdownNow();
    }
  }

  /** Reads its own write at every level, and through a ladder. Returns the write's revision. */
  private long levels() throws InterruptedException {
    long revision = put(entry("color", "blue"), LINEARIZABLE).getRevision();
    Rung bounded = rung(Level.LEVEL_BOUNDED).setStalenessMaxMs(5000).build();
    Rung session = rung(Level.LEVEL_SESSION).build();
    Rung stale = rung(Level.LEVEL_STALE).build();
    System.out.print("levels:");
    for (Rung level : List.of(LINEARIZABLE, bounded, session, stale, QUORUM)) {
      System.out.print(" " + get("color", level).getEntry().getValue().toStringUtf8());
    }
    GetResponse got = get("color", LINEARIZABLE.toBuilder().setBudgetMs(3000).build(), stale);
    System.out.println("\nladder: " + got.getReceipt().getLevel().getLevel());
    return revision;
  }

  /** Two writers that have not seen each other create siblings. A put with a context merges them. */
  private static void siblings(Example ann, Example bob) throws InterruptedException {
    ann.put(entry("list", "milk").setContext(ByteString.EMPTY), QUORUM);
    bob.put(entry("list", "eggs").setContext(ByteString.EMPTY), QUORUM);
    GetResponse got = ann.get("list", QUORUM);
    ann.put(entry("list", "milk, eggs").setContext(got.getReceipt().getContext()), QUORUM);
    int left = ann.get("list", QUORUM).getSiblingsCount();
    System.out.println("siblings: " + got.getSiblingsCount() + ", then " + left);
  }

  /** Prints the first event from a revision on. Messages without events report progress. */
  private static void watch(ManagedChannel channel, long revision) {
    var request = WatchRequest.newBuilder().setKey(copyFromUtf8("color")).setFromRevision(revision);
    var messages = WatchGrpc.newBlockingStub(channel).watch(request.build());
    var message = messages.next();
    while (message.getEventsCount() == 0) {
      message = messages.next();
    }
    System.out.println("watch: " + message.getEvents(0).getEntry().getValue().toStringUtf8());
  }

  /** The service config retries reads. */
  private GetResponse get(String key, Rung... ladder) {
    var request = GetRequest.newBuilder().setKey(copyFromUtf8(key));
    GetResponse response = kv.get(request.setConsistency(consistency(ladder)).build());
    token = response.getReceipt().getSessionToken();
    return response;
  }

  /** Sends every attempt with the same request ID. After an exception, the outcome may be unknown. */
  private PutResponse put(PutRequest.Builder request, Rung... ladder) throws InterruptedException {
    long startedNanos = System.nanoTime();
    var id = RequestId.newBuilder().setClient(clientId).setSequence(++sequence);
    id.setFirstTried(System.currentTimeMillis() * 1000).setRetryAgeUs(0);
    request.setConsistency(consistency(ladder));
    for (int attempt = 1; ; attempt++) {
      try {
        PutResponse response = kv.withDeadlineAfter(5, TimeUnit.SECONDS).put(request.setRequestId(id).build());
        token = response.getReceipt().getSessionToken();
        return response;
      } catch (StatusRuntimeException error) {
        Status.Code code = error.getStatus().getCode();
        boolean isTransient = code == Status.Code.UNAVAILABLE || code == Status.Code.DEADLINE_EXCEEDED;
        if (!isTransient || attempt == ATTEMPTS_MAX) {
          throw error;
        }
        Thread.sleep(50L << attempt);
        id.setRetryAgeUs((System.nanoTime() - startedNanos) / 1000);
      }
    }
  }

  private Consistency consistency(Rung... ladder) {
    return Consistency.newBuilder().addAllRungs(List.of(ladder)).setSessionToken(token).build();
  }

  private static Rung.Builder rung(Level level) {
    return Rung.newBuilder().setLevel(level);
  }

  private static PutRequest.Builder entry(String key, String value) {
    return PutRequest.newBuilder().setKey(copyFromUtf8(key)).setValue(copyFromUtf8(value));
  }
}
