// Jedis, in both versions of the protocol. Argument: the sidecar's port.

import java.util.Arrays;
import java.util.Objects;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.RedisProtocol;
import redis.clients.jedis.params.SetParams;

public class Check {
    static void same(Object expected, Object found) {
        if (!Objects.equals(expected, found)) {
            throw new AssertionError("expected " + expected + ", found " + found);
        }
    }

    public static void main(String[] arguments) {
        var address = new HostAndPort("127.0.0.1", Integer.parseInt(arguments[0]));
        for (var protocol : RedisProtocol.values()) {
            var settings = DefaultJedisClientConfig.builder().protocol(protocol).build();
            try (var jedis = new Jedis(address, settings)) {
                same("OK", jedis.set("java", "hello", SetParams.setParams().nx().ex(60)));
                same(null, jedis.set("java", "other", SetParams.setParams().nx()));
                same(Arrays.asList("hello", null), jedis.mget("java", "absent"));

                var pipeline = jedis.pipelined();
                pipeline.set("{j}a", "1");
                pipeline.incr("{j}a");
                same(Arrays.asList("OK", 2L), pipeline.syncAndReturnAll());

                jedis.watch("{j}a");
                var transaction = jedis.multi();
                transaction.rename("{j}a", "{j}b");
                transaction.get("{j}b");
                same(Arrays.asList("OK", "2"), transaction.exec());

                same(1L, jedis.eval("return redis.call('del', KEYS[1])", 1, "java"));
            }
        }
        System.out.println("Jedis");
    }
}
