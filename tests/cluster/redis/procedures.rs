//! Goal: `SORT`, HyperLogLogs and geo searches work on keys of several key sets, and at scale.
//! Method: results that are known in advance. `tools/interop redis-diff` compares the details.

use redis_protocol::resp2::types::OwnedFrame;

use super::{assert_error, start_sidecar, text, texts};
use crate::cluster::harness::sidecar::ok;

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(word)).join(" ")
}

#[test]
fn sort_reads_weights_and_values_of_its_own_database() {
    let (_cluster, sidecar) = start_sidecar(4, &[]);
    let redis = &mut sidecar.connect();
    for (database, sign, first) in [(0, "-", "4999"), (1, "", "0")] {
        assert_eq!(redis.ask_line(&format!("SELECT {database}")), ok());
        redis.ask_line(&format!("SADD ids {}", words(5_000, |id| id.to_string())));
        redis.ask_line(&format!("MSET {}", words(5_000, |id| format!("weight:{id} {sign}{id}"))));
        redis.ask_line(&format!("HSET user:{first} name first"));
        let sort = "SORT ids BY weight:* LIMIT 0 1 GET # GET user:*->name";
        assert_eq!(redis.ask_line(sort), texts(&[first, "first"]));
        assert_eq!(redis.ask_line(&format!("{sort} STORE sorted")), OwnedFrame::Integer(2));
        assert_eq!(redis.ask_line("LRANGE sorted 0 -1"), texts(&[first, "first"]));
    }
    assert_error(&redis.ask_line("SORT sorted"), "ERR One or more scores");
    redis.ask_line("SELECT 0");
    let foreign = redis.ask_line("SORT ids LIMIT 0 1 GET \0tandem{db1}/weight:*");
    assert_eq!(foreign, OwnedFrame::Array(vec![OwnedFrame::Null]));
}

#[test]
fn hyperloglogs_estimate_their_union() {
    let (_cluster, sidecar) = start_sidecar(4, &[]);
    let redis = &mut sidecar.connect();
    for (key, first) in [("monday", 0), ("tuesday", 25_000)] {
        let add = format!("PFADD {key} {}", words(50_000, |id| (first + id).to_string()));
        assert_eq!([redis.ask_line(&add), redis.ask_line(&add)], [1, 0].map(OwnedFrame::Integer));
    }
    assert_eq!(redis.ask_line("PFMERGE week monday tuesday"), ok());
    let count = redis.ask_line("PFCOUNT week");
    assert!(matches!(count, OwnedFrame::Integer(73_500..76_500)), "{count:?}");
    assert_eq!(redis.ask_line("PFCOUNT monday tuesday"), count);
    redis.ask_line("SET plain text");
    assert_error(&redis.ask_line("PFADD plain a"), "WRONGTYPE");
}

#[test]
fn a_search_finds_the_nearest_members_on_both_sides_of_the_antimeridian() {
    let (_cluster, sidecar) = start_sidecar(4, &[]);
    let redis = &mut sidecar.connect();
    let far = words(10_000, |id| format!("{} {} far-{id}", id % 100, id / 200));
    redis.ask_line(&format!("GEOADD places 179.9 0 west -179.8 0 east {far}"));
    let area = "FROMLONLAT 179.99 0 BYRADIUS 50 KM";
    assert_eq!(redis.ask_line(&format!("GEOSEARCH places {area} ASC")), texts(&["west", "east"]));
    assert_eq!(
        redis.ask_line(&format!("GEOSEARCHSTORE near places {area}")),
        OwnedFrame::Integer(2)
    );
    assert_eq!(redis.ask_line("GEODIST near west east KM"), text("33.3679"));
    let all = redis.ask_line("GEOSEARCHSTORE all places FROMMEMBER west BYRADIUS 21000 KM");
    assert_eq!(all, OwnedFrame::Integer(10_002));
}
