//! Goal: no checker misses a known anomaly, and none rejects a linearizable history.
//! Method: one small history per anomaly, with the expected result of each checker.

use tandem_history::{Checker, Conclusion, KeyResult, Options, check, expiry};

use self::Expected::{Accept, Reject, Skip};
use crate::builder::*;

/// The expected result: the checker accepts, rejects, or does not handle the key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Expected {
    Accept,
    Reject,
    Skip,
}

/// Asserts the results of witness, zones and wgl, in this order.
fn assert_results(name: &str, operations: &[OperationBuilder], expected: [Expected; 3]) {
    let verdicts = check(&history(operations), &Options::default());
    for (verdict, expected) in verdicts.verdicts.iter().zip(expected) {
        let (checker, results) = (verdict.checker, &verdict.keys);
        let found: Vec<Expected> = results
            .iter()
            .map(|it| match it {
                KeyResult::Accepted => Accept,
                KeyResult::Violated(_) => Reject,
                KeyResult::Unsupported(_) => Skip,
                KeyResult::Undecided(why) => panic!("{name}: {checker:?} gave up: {why}"),
            })
            .collect();
        assert_eq!(found, [expected], "{name}, by {checker:?}: {results:?}");
    }
    let conclusion =
        if expected.contains(&Reject) { Conclusion::Violated } else { Conclusion::Linearizable };
    assert_eq!(verdicts.conclusion(), conclusion, "{name}");
}

#[test]
fn bad_registers_are_rejected() {
    let a = || put("a").at(0, 10).op(1);
    let b = || put("b").at(20, 30).op(2);
    let all = [Reject, Reject, Reject];
    assert_results("a stale read", &[a(), b(), get("a").at(40, 50).saw(1, 1)], all);
    assert_results(
        "a stale read at the newest position",
        &[a(), b(), get("a").at(40, 50).saw(1, 2)],
        all,
    );
    assert_results("a lost write", &[a(), absent().at(20, 30).saw_nothing(0)], all);
    assert_results(
        "a lost write, honestly placed",
        &[a(), absent().at(20, 30).saw_nothing(1)],
        all,
    );
    assert_results("a value from nowhere", &[a(), get("z").at(20, 30).saw(2, 2)], all);
    assert_results(
        "a value of another write's revision",
        &[a(), get("z").at(20, 30).saw(1, 1)],
        all,
    );
    let concurrent = put("b").at(0, 100).op(2);
    let (new, old) = (get("b").at(20, 30).saw(2, 2), get("a").at(40, 50).saw(1, 1));
    assert_results("reads that go back", &[a(), concurrent, new.clone(), old.clone()], all);
    let dirty = put("b").at(0, 0);
    assert_results("a read of what then vanishes", &[a(), dirty, new, old], all);
    let seen = get("f").at(20, 30).saw(2, 2);
    assert_results("a failed write that was seen", &[a(), put("f").at(0, 10).fails(), seen], all);
    let early = get("a").at(0, 5).saw(1, 1);
    assert_results("a read of the future", &[early, put("a").at(20, 30).op(1)], all);
    let twice =
        [put("a").at(0, 0), get("a").at(10, 15).saw(1, 1), b(), get("a").at(40, 50).saw(3, 3)];
    assert_results("an unknown write that is done twice", &twice, all);
    let unsent = [get("a").at(0, 10).saw(1, 1), put("a").at(20, 0)];
    assert_results("an unknown write seen before it was sent", &unsent, all);
}

#[test]
fn only_the_witness_rejects_wrong_positions() {
    let here = |value: &str| put(value).at(0, 10).op(1);
    assert_results("two writes at one position", &[here("a"), here("b")], [Reject, Accept, Accept]);
    let crossed = [put("a").at(0, 10).op(2), put("b").at(20, 30).op(1)];
    assert_results("writes against real time", &crossed, [Reject, Accept, Accept]);
    let (a, b) = (put("a").at(0, 100).op(1), put("b").at(0, 100).op(2));
    let wrong = get("a").at(0, 100).saw(2, 2);
    assert_results("a value with another one's revision", &[a, b, wrong], [Reject, Accept, Accept]);
}

#[test]
fn bad_histories_of_all_operations_are_rejected() {
    let seen = [Reject, Skip, Reject];
    let a = || put("a").at(0, 10).op(1);
    let swap = |to: &str, op: u64| cas(Some("a"), Some(to), true).at(20, 40).op(op);
    assert_results("a lost update", &[a(), swap("b", 2), swap("c", 3)], seen);
    let take = |op: u64| cas(None, Some("mine"), true).at(0, 10).op(op);
    assert_results("a lock that two hold", &[take(1), take(2)], seen);
    let at_revision = |to: &str, op: u64| cas_revision(1, to, true).at(20, 40).op(op);
    assert_results(
        "one revision swapped twice",
        &[a(), at_revision("b", 2), at_revision("c", 3)],
        seen,
    );
    let one = || incr(1, Some(1)).at(0, 10).op(1);
    assert_results("a double increment", &[one(), get("2").at(20, 30).saw(2, 2)], seen);
    assert_results("a lost increment", &[one(), incr(1, Some(1)).at(20, 30).op(2)], seen);
    let unknown = [incr(1, None).at(0, 0), get("2").at(20, 30).saw(2, 2)];
    assert_results("an unknown increment done twice", &unknown, seen);
    let gone = || delete(true).at(20, 30).op(2);
    assert_results("a resurrected key", &[a(), gone(), get("a").at(40, 50).saw(1, 2)], seen);
    assert_results("a key deleted twice", &[a(), gone(), delete(true).at(40, 50).op(3)], seen);
    let blind = delete(false).at(20, 30).saw_nothing(1);
    assert_results("a delete that does not see the key", &[a(), blind], seen);
    let refused = cas(Some("a"), Some("b"), false).at(20, 30).saw(1, 1);
    assert_results("a comparison that should have held", &[a(), refused], seen);
    let swapped = cas(Some("z"), Some("b"), true).at(20, 30).op(2);
    assert_results("a comparison that should have failed", &[a(), swapped], seen);
    let number = [one(), incr(1, None).at(20, 30).saw_nothing(1)];
    assert_results("a sum refused without reason", &number, seen);
    let failed = [a(), delete(true).at(20, 30).fails(), absent().at(40, 50).saw_nothing(2)];
    assert_results("a failed delete that was seen", &failed, seen);
    // Each value is put more than once, so `zones` does not handle the key.
    let again =
        [a(), put("b").at(20, 30).op(2), get("a").at(40, 50).saw(1, 1), put("a").at(60, 70).op(3)];
    assert_results("a stale read of a value put again later", &again, seen);
}

#[test]
fn good_registers_are_accepted() {
    let all = [Accept, Accept, Accept];
    let a = || put("a").at(0, 10).op(1);
    assert_results("nothing", &[absent().at(0, 10).saw_nothing(0)], all);
    let both = [
        a(),
        put("b").at(5, 100).op(2),
        get("a").at(20, 30).saw(1, 1),
        get("b").at(40, 50).saw(2, 2),
    ];
    assert_results("a read on each side of a write", &both, all);
    let unseen = [a(), put("b").at(15, 0), get("a").at(20, 30).saw(1, 1)];
    assert_results("an unknown write that is never seen", &unseen, all);
    let late = [
        a(),
        put("b").at(15, 0),
        get("a").at(20, 30).saw(1, 1),
        put("c").at(40, 50).op(2),
        get("b").at(60, 70).saw(3, 3),
    ];
    assert_results("an unknown write that takes effect late", &late, all);
    let passed =
        [a(), put("b").at(15, 0), put("c").at(40, 50).op(3), get("c").at(60, 70).saw(3, 3)];
    assert_results("an unknown write that was overwritten unseen", &passed, all);
    let failed = [a(), put("f").at(15, 20).fails(), get("a").at(30, 40).saw(1, 1)];
    assert_results("a failed write that is not seen", &failed, all);
    let touching = [a(), absent().at(10, 20).saw_nothing(0)];
    assert_results("operations that touch at one instant overlap", &touching, all);
    let reads = [a(), get("a").at(30, 40).saw(1, 7), get("a").at(50, 60).saw(1, 7)];
    assert_results("reads at one position", &reads, all);
}

#[test]
fn good_histories_of_all_operations_are_accepted() {
    let seen = [Accept, Skip, Accept];
    let a = || put("a").at(0, 10).op(1);
    let each = [
        a(),
        cas(Some("a"), Some("5"), true).at(20, 30).op(2),
        incr(2, Some(7)).at(40, 50).op(3),
        cas(None, Some("x"), false).at(60, 70).saw(3, 3),
        cas_revision(3, "y", true).at(80, 90).op(4),
        incr(1, None).at(100, 110).saw_nothing(4),
        delete(true).at(120, 130).op(5),
        delete(false).at(140, 150).saw_nothing(5),
        absent().at(160, 170).saw_nothing(6),
    ];
    assert_results("each kind of operation", &each, seen);
    let unknown = || incr(1, None).at(0, 0);
    assert_results(
        "unknown increments, all done",
        &[unknown(), unknown(), get("2").at(9, 10).saw(2, 2)],
        seen,
    );
    let one =
        [unknown(), unknown(), incr(1, Some(2)).at(9, 10).op(2), get("3").at(20, 30).saw(3, 3)];
    assert_results("an unknown increment that only a sum shows", &one, seen);
    let gone = [a(), delete(true).at(15, 0), absent().at(20, 30).saw_nothing(2)];
    assert_results("an unknown delete that was seen", &gone, seen);
    let taken = [a(), delete(true).at(15, 0), cas(None, Some("b"), true).at(20, 30).op(3)];
    assert_results("an unknown delete that a comparison shows", &taken, seen);
    let there = [put("a").at(0, 0), delete(true).at(20, 30).op(2)];
    assert_results("an unknown write that a delete shows", &there, seen);
    let swapped = [a(), cas(Some("a"), Some("b"), true).at(15, 0), get("b").at(20, 30).saw(2, 2)];
    assert_results("an unknown comparison that was seen", &swapped, seen);
    let chain = [
        cas(Some("a"), Some("b"), true).at(0, 0),
        put("a").at(0, 0),
        get("b").at(20, 30).saw(2, 2),
        cas_revision(2, "c", true).at(40, 50).op(3),
    ];
    assert_results("an unknown write on top of another", &chain, seen);
    // One unknown write explains the first read; the other must be left for the second read.
    let either = [
        put("x").at(0, 10).op(1),
        put("b").at(15, 0),
        cas(Some("x"), Some("b"), true).at(15, 0),
        get("b").at(20, 30).saw(2, 2),
        put("y").at(40, 50).op(3),
        get("b").at(60, 70).saw(4, 4),
    ];
    assert_results("two unknown writes of one value", &either, seen);
}

#[test]
fn positions_are_totally_ordered_within_a_key_set() {
    let operations = [put("a").of("k").at(0, 10).op(5), put("b").of("l").at(20, 30).op(3)];
    let options = |key_sets| Options { key_sets, ..Options::default() };
    let verdict = |key_sets| check(&history(&operations), &options(key_sets)).conclusion();
    assert_eq!(verdict(None), Conclusion::Linearizable);
    assert_eq!(verdict(Some(1)), Conclusion::Violated);
    let same = [put("a").of("k").at(0, 10).op(5), put("b").of("l").at(0, 10).op(5)];
    assert_eq!(check(&history(&same), &options(Some(1))).conclusion(), Conclusion::Violated);
    assert_eq!(check(&history(&same), &options(None)).conclusion(), Conclusion::Linearizable);
}

#[test]
fn a_search_that_gives_up_leaves_the_history_undecided() {
    let operations: Vec<OperationBuilder> = (0..30)
        .map(|number| put(&format!("v{number}")).at(0, 100).op(number + 1))
        .chain([get("z").at(0, 100).saw(1, 1), cas(Some("v1"), Some("z"), true).at(200, 0)])
        .collect();
    let options = Options { checkers: vec![Checker::Wgl], steps_max: 1_000, ..Options::default() };
    let verdicts = check(&history(&operations), &options);
    assert_eq!(verdicts.conclusion(), Conclusion::Undecided);
    assert!(verdicts.undecided_keys().contains_key("k"));
    assert!(verdicts.to_string().contains("UNDECIDED for 1 keys"), "{verdicts}");
}

#[test]
fn a_violation_names_the_operations_that_show_it() {
    let operations =
        [put("a").at(0, 10).op(1), put("b").at(20, 30).op(2), get("a").at(40, 50).saw(1, 1)];
    let verdicts = check(&history(&operations), &Options::default());
    let text = verdicts.to_string();
    assert!(text.contains("get k (0.000040 to 0.000050 ms): found \"a\""), "{text}");
    assert!(text.contains("put k = \"b\""), "{text}");
    assert!(text.ends_with("NOT linearizable: 3 operations over 1 keys"), "{text}");
}

#[test]
fn a_value_expires_after_its_ttl_and_not_before() {
    const MS: u64 = 1_000_000;
    let seen = [Accept, Skip, Accept];
    let a = || put("a").for_ms(100).at(0, MS).op(1);
    let gone = |ms: u64, position: u64| absent().at(ms * MS, ms * MS + 1).saw_nothing(position);
    assert_results("gone in time", &[a(), gone(101, 2)], seen);
    assert_results("still there", &[a(), get("a").at(90 * MS, 91 * MS).saw(1, 1)], seen);
    assert_results("gone early", &[a(), gone(90, 2)], [Reject, Skip, Reject]);
    let back = [a(), gone(101, 2), get("a").at(110 * MS, 111 * MS).saw(1, 2)];
    assert_results("back after its end", &back, [Reject, Skip, Reject]);
    // No op number is free for the delete, so the replica lost the value outside the log.
    assert_results("gone at no position in the log", &[a(), gone(101, 1)], [Reject, Skip, Accept]);
    let renewed = [a(), put("b").at(50 * MS, 51 * MS).op(2), gone(101, 3)];
    assert_results("a later write without a TTL stays", &renewed, [Reject, Skip, Reject]);
    let lock = |to: &str| cas(None, Some(to), true).for_ms(100);
    let locks = [lock("a").at(0, MS).op(1), lock("b").at(101 * MS, 102 * MS).op(3)];
    assert_results("a lock that is free again", &locks, seen);
    let stolen = [lock("a").at(0, MS).op(1), lock("b").at(50 * MS, 51 * MS).op(3)];
    assert_results("a lock that is taken too early", &stolen, [Reject, Skip, Reject]);
    let unknown = [put("z").at(0, MS).op(1), put("a").for_ms(100).at(2 * MS, 0), gone(150, 3)];
    assert_results("an unknown write that has expired", &unknown, seen);
    let unseen = [put("z").at(0, MS).op(1), put("a").for_ms(100).at(2 * MS, 0), gone(90, 3)];
    assert_results("an unknown write that has expired early", &unseen, [Reject, Skip, Reject]);
}

#[test]
fn a_value_that_outlives_its_ttl_is_found() {
    const MS: u64 = 1_000_000;
    let read = |ms: u64| get("a").at(ms * MS, ms * MS + 1).saw(1, 1);
    let late =
        |operations: &[OperationBuilder]| expiry::overdue(&history(operations), 500 * MS).len();
    let a = || put("a").at(0, MS).op(1);
    assert_eq!(late(&[a().for_ms(100), read(600), read(700), read(800)]), 2);
    assert_eq!(late(&[a(), read(700)]), 0);
    assert_eq!(late(&[put("a").for_ms(100).at(0, 0), read(700)]), 0, "it may have been late");
}
