// Runs the commands on standard input with jetcd, and prints a line for each result.
// Arguments: URLS, and for TLS with a user: CA CERTIFICATE KEY USER PASSWORD.

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.election.LeaderKey;
import io.etcd.jetcd.election.LeaderResponse;
import java.io.File;
import java.util.Scanner;
import java.util.concurrent.ExecutionException;

public class JavaClient {
    static Client client;
    static long lease;
    static ByteSequence held;
    static LeaderKey leader;

    public static void main(String[] arguments) throws Exception {
        ClientBuilder builder = Client.builder().endpoints(arguments[0].split(","));
        if (arguments.length > 1) {
            builder.sslContext(tls -> tls.trustManager(new File(arguments[1]))
                    .keyManager(new File(arguments[2]), new File(arguments[3])));
            builder.user(bytes(arguments[4])).password(bytes(arguments[5]));
        }
        client = builder.build();
        lease = client.getLeaseClient().grant(600).get().getID();
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            String line = input.nextLine();
            try {
                run(line.split(" "));
                System.out.println("done: " + line);
            } catch (ExecutionException error) {
                System.out.println("failed: " + line + ": " + error.getCause());
            }
        }
        System.exit(0);
    }

    static void run(String[] words) throws Exception {
        Election election = client.getElectionClient();
        switch (words[0]) {
            case "lock" -> held = client.getLockClient().lock(bytes(words[1]), lease).get().getKey();
            case "unlock" -> client.getLockClient().unlock(held).get();
            case "campaign" -> leader = election.campaign(bytes(words[1]), lease, bytes(words[2])).get().getLeader();
            case "proclaim" -> election.proclaim(leader, bytes(words[1])).get();
            case "resign" -> election.resign(leader).get();
            case "leader" -> election.leader(bytes(words[1])).get();
            case "observe" -> election.observe(bytes(words[1]), new Observer());
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    static class Observer implements Election.Listener {
        public void onNext(LeaderResponse response) {
            System.out.println("observed: " + response.getKv().getValue().toString(UTF_8));
        }

        public void onError(Throwable error) {
            System.out.println("observer failed: " + error);
        }

        public void onCompleted() {
            System.out.println("observer ended");
        }
    }
}
