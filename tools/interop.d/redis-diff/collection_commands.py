"""Templates of the commands on collections, in the syntax of generate.py.

Further kinds of words: m member, s score, r score bound, l lexical bound, c count, d stream ID,
e stream range bound, p start of XREAD, g group or consumer, w timeout, o longitude, a latitude.
`a+b` is two words. Random members and approximate trimming are requested only in numbers that make the
result certain; the unit tests cover the others.
"""

MEMBERS = [b"", b"1", b"7", b"-3", b"y" * 600, b"y" * 2_500, *(b"m%d" % it for it in range(25))]
SCORES = [b"0", b"1", b"1", b"2", b"2.5", b"-1", b"1e3", b"inf", b"-inf", b"nan"]
SCORE_BOUNDS = [b"-inf", b"+inf", b"0", b"(0", b"1", b"(1", b"(2.5", b"1000"]
LEXICAL_BOUNDS = [b"-", b"+", b"[", b"[m1", b"(m1", b"[m2", b"(m20", b"(z", b"m"]
COUNTS = [b"0", b"1", b"1", b"2", b"3", b"9", b"100", b"-1"]
STREAM_BOUNDS = [b"-", b"+", b"0", b"3", b"(3-0", b"5-1", b"(9", b"20"]
READ_STARTS = [b"$", b"+", b"0", b"5", b"30"]
GROUPS = [b"g", b"g", b"h"]
# Nothing wakes a blocked client, so a blocking command succeeds at once or times out.
TIMEOUTS = [b"0.001", b"0.002", b"0.005", b".001", b"1e-3", b"-1", b"abc"]
# No two members have the same distance, so a sorted search has one result.
DEGREES = {b"o": (12, 15), b"a": (37, 39)}

SORTS = """;
SORT|SORT_RO k ?ALPHA ?ASC|DESC ?LIMIT+n+n ?GET+#; SORT k ALPHA ?DESC STORE k
"""
LISTS = """
LPUSH k m ?m+m+m; RPUSH k m ?m+m+m; LPUSHX k m ?m; RPUSHX k m; LPOP k ?c; RPOP k ?c; LLEN k;
LINDEX k n; LSET k n m; LINSERT k BEFORE|AFTER m m; LREM k n m; LRANGE k n n; LRANGE k i i;
LTRIM k n n; LPOS k m ?RANK+n ?COUNT+c ?MAXLEN+c; LMOVE k k LEFT|RIGHT LEFT|RIGHT; RPOPLPUSH k k;
LMPOP 2 k k LEFT|RIGHT ?COUNT+c; BLPOP|BRPOP k ?k w; BLMOVE k k LEFT|RIGHT LEFT|RIGHT w;
BRPOPLPUSH k k w; BLMPOP w 2 k k LEFT|RIGHT ?COUNT+c; SORT k BY nosort ?DESC ?LIMIT+n+n
"""
HASHES = """
HSET k m v ?m+v+m+v; HSET k m n; HMSET k m v; HSETNX k m v; HGET k m; HMGET k m m ?m; HDEL k m ?m+m;
HLEN k; HSTRLEN k m; HEXISTS k m; HKEYS k; HVALS k; HGETALL k; HINCRBY k m i; HINCRBY k m n;
HINCRBYFLOAT k m f; HRANDFIELD k 0|100 ?WITHVALUES; HSCAN k 0 COUNT 1000 ?MATCH+m1* ?NOVALUES;
HGETDEL k FIELDS 2 m m
"""
# Each `t` is a time that is far away or has passed. Valkey stores these hashes without an order.
FIELD_TTLS = """
HEXPIRE|HPEXPIRE|HEXPIREAT|HPEXPIREAT k t ?NX|XX|GT|LT FIELDS 2 m m; HEXPIRE k t FIELDS 3 m m m;
HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME k FIELDS 3 m m m; HPERSIST k FIELDS 2 m m;
HGETEX k EX|PX|EXAT|PXAT t FIELDS 2 m m; HGETEX k ?PERSIST FIELDS 1 m;
HSETEX k ?FNX|FXX EX|PX|EXAT|PXAT t FIELDS 2 m v m v; HSETEX k ?FNX|FXX ?KEEPTTL FIELDS 1 m v;
HSET k m v; HDEL k m; HINCRBY k m n; HLEN k; HMGET k m m
"""
SETS = """
SADD k m ?m+m+m; SREM k m ?m+m; SCARD k; SISMEMBER k m; SMISMEMBER k m m; SMEMBERS k; SMOVE k k m;
SPOP k 0|100|-1; SRANDMEMBER k 0|100; SSCAN k 0 COUNT 1000 ?MATCH+m1*; SUNION k ?k ?k; SINTER k k ?k;
SDIFF k ?k ?k; SUNIONSTORE k k ?k; SINTERSTORE k k ?k; SDIFFSTORE k k ?k; SINTERCARD 2 k k ?LIMIT+c
"""
SORTED_SETS = """
ZADD k ?NX|XX ?GT|LT ?CH s m ?s+m+s+m; ZADD k ?NX|XX|GT|LT INCR s m; ZINCRBY k s m; ZREM k m ?m+m;
ZCARD k; ZSCORE k m; ZMSCORE k m m; ZRANK|ZREVRANK k m ?WITHSCORE; ZCOUNT k r r;
ZRANGE k n n ?REV ?WITHSCORES; ZRANGE k r r BYSCORE ?REV ?LIMIT+0|1|3+c ?WITHSCORES;
ZREVRANGE k n n ?WITHSCORES; ZRANGEBYSCORE|ZREVRANGEBYSCORE k r r ?WITHSCORES ?LIMIT+0|1|3+c;
ZRANGESTORE k k n n ?REV; ZRANGESTORE k k r r BYSCORE ?LIMIT+0|1|3+c; ZREMRANGEBYRANK k n n;
ZREMRANGEBYSCORE k r r; ZPOPMIN|ZPOPMAX k ?c; ZMPOP 2 k k MIN|MAX ?COUNT+c; ZRANDMEMBER k 0|100;
ZRANDMEMBER k 0|100 WITHSCORES; BZPOPMIN|BZPOPMAX k ?k w; BZMPOP w 2 k k MIN|MAX ?COUNT+c;
ZSCAN k 0 COUNT 1000 ?MATCH+m1* ?NOSCORES; ZDIFF 2 k k ?WITHSCORES; ZDIFFSTORE k 2 k k;
ZUNION|ZINTER 2 k k ?WEIGHTS+1|2+1|3 ?AGGREGATE+SUM|MIN|MAX ?WITHSCORES; ZINTERCARD 2 k k ?LIMIT+c;
ZUNIONSTORE|ZINTERSTORE k 2 k k ?WEIGHTS+1|2+1|3 ?AGGREGATE+SUM|MIN|MAX
"""
# Redis defines these only for members with equal scores.
LEXICAL_SETS = """
ZADD k 0 m ?0+m+0+m; ZREM k m; ZLEXCOUNT k l l; ZRANGE k l l BYLEX ?REV ?LIMIT+0|1|3+c;
ZRANGEBYLEX|ZREVRANGEBYLEX k l l ?LIMIT+0|1|3+c; ZREMRANGEBYLEX k l l; ZRANGESTORE k k l l BYLEX
"""
POSITIONS = """
GEOADD k ?NX|XX ?CH o a m ?o+a+m; GEOADD k 181|1 86|-85.1 m; GEODIST k m m ?M|KM|FT|MI; GEOHASH k m ?m;
GEOPOS k m ?m; GEOSEARCH k FROMMEMBER m BYRADIUS 0|40|90|900 KM|MI ASC|DESC ?COUNT+1|3 ?WITHDIST ?WITHHASH;
GEOSEARCH k FROMLONLAT o a BYBOX 50|150|900 50|150 KM ASC|DESC ?WITHCOORD ?WITHDIST;
GEOSEARCHSTORE k k FROMLONLAT o a BYRADIUS 90|900 KM ?COUNT+c; GEORADIUS k o a 90 KM ?COUNT+c STORE k;
GEORADIUS|GEORADIUS_RO k o a 40|900 KM ASC ?WITHDIST; GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO k m 90 KM DESC
"""
STREAMS = """
XADD k ?NOMKSTREAM ?MAXLEN+c d m v ?m+v; XADD k ?MINID+d d m v; XLEN k; XDEL k d ?d;
XRANGE|XREVRANGE k e e ?COUNT+c; XTRIM k MAXLEN ?= c; XTRIM k MINID d; XSETID k d;
XREAD ?COUNT+c STREAMS k k d d; XGROUP CREATE k g 0|$|5 ?MKSTREAM; XGROUP SETID k g 0|$|5;
XGROUP DESTROY k g; XGROUP CREATECONSUMER|DELCONSUMER k g g; XACK k g d ?d+d; XPENDING k g;
XREADGROUP GROUP g g ?COUNT+c ?NOACK STREAMS k >; XREADGROUP GROUP g g ?COUNT+c STREAMS k >|0|5;
XPENDING k g e e c ?g; XCLAIM k g g 0 d d ?FORCE ?JUSTID; XAUTOCLAIM k g g 0 d ?COUNT+c ?JUSTID;
XINFO GROUPS k; XINFO CONSUMERS k g; XINFO STREAM k; XINFO STREAM k FULL ?COUNT+c; XADD k 3-*|25-* m v;
XTRIM k MAXLEN ~ 0|100; XCLAIM k g g 0 d RETRYCOUNT c; XREAD BLOCK 1|2|-1 ?COUNT+c STREAMS k p;
XREADGROUP GROUP g g BLOCK 1|2|-1 ?COUNT+c STREAMS k >|0
"""
# These also run in the transactions of the other families.
BLOCKING = """
BLPOP|BRPOP k k w; BLMOVE k k LEFT|RIGHT LEFT|RIGHT w; BRPOPLPUSH k k w;
BLMPOP w 2 k k LEFT|RIGHT; BZPOPMIN|BZPOPMAX k k w; BZMPOP w 2 k k MIN|MAX ?COUNT+c
"""

# For each family: its templates, and the command that fills a key, with the words of one element.
FAMILIES = [
    (LISTS + SORTS, b"RPUSH", b"m"),
    (HASHES, b"HSET", b"m v"),
    (FIELD_TTLS, b"HSET", b"m v"),
    (SETS + SORTS, b"SADD", b"m"),
    (SORTED_SETS + SORTS, b"ZADD", b"0|1|2|2.5|-1 m"),
    (LEXICAL_SETS, b"ZADD", b"0 m"),
    (POSITIONS, b"GEOADD", b"o a m"),
    (STREAMS, b"XADD", b"m v"),
]

# The commands whose replies have no defined order.
UNORDERED = b"SMEMBERS SPOP SRANDMEMBER SUNION SINTER SDIFF HRANDFIELD ZRANDMEMBER".split()
UNORDERED += b"SSCAN HSCAN ZSCAN HKEYS HVALS HGETALL".split()

# Commands with one of these words keep their arguments. Without its count, a command would return
# one random member, and with another last argument, it could block forever. Valkey accepts any word
# in place of HGETDEL's FIELDS.
NEVER_MUTATED = {*UNORDERED, *b"BLPOP BRPOP BLMOVE BRPOPLPUSH BZPOPMIN BZPOPMAX HGETDEL ~".split()}
# With a minimum idle time, the result of a claim would depend on timing.
NEVER_MUTATED |= {b"XCLAIM", b"XAUTOCLAIM"}
# Without ASC or DESC, the order of a search is undefined. Other numbers could make distances equal.
NEVER_MUTATED |= {b"ASC", b"DESC", b"GEOADD", b"GEOSEARCHSTORE", b"GEORADIUS"}
# Valkey 9.1.0 also accepts any word in place of FIELDS in these.
NEVER_MUTATED |= {*b"HTTL HPTTL HEXPIRETIME HPEXPIRETIME HPERSIST".split()}
