//! Goal: the checkers accept exactly the linearizable histories.
//! Method: differential testing of all checkers against the brute-force checker, on small seeded
//! random histories. Longer generated histories are checked unchanged and with one corrupted
//! response.

use tandem_history::generate::{Settings, generate};
use tandem_history::{
    Answer, Checker, Completion, Conclusion, Expect, History, KeyResult, Operation, Options, Reply,
    Request, Text, check,
};
use tandem_sim::rng::Rng;

use super::brute;

/// A history of one key whose answers are drawn at random.
fn random_history(rng: &mut Rng, registers_only: bool) -> History {
    let count = rng.between(2, 6) as usize;
    let value = |rng: &mut Rng| Text::from(rng.between(1, 3).to_string());
    let operations = (0..count)
        .map(|index| {
            let request = match rng.below(if registers_only { 2 } else { 5 }) {
                0 => Request::Get,
                // Each value is put only once.
                1 if registers_only => Request::Put { value: Text::from((index + 1).to_string()) },
                1 => Request::Put { value: value(rng) },
                2 => Request::Delete,
                3 => Request::Incr { by: rng.between(1, 2) as i64 },
                _ => {
                    let expect = match rng.below(2) {
                        0 => Expect::Absent,
                        _ => Expect::Value(value(rng)),
                    };
                    Request::Cas { expect, value: rng.chance(700_000).then(|| value(rng)) }
                }
            };
            let reply = match &request {
                Request::Get if rng.chance(250_000) => Reply::Value(None),
                Request::Get => {
                    let most = if registers_only { count as u64 } else { 4 };
                    Reply::Value(Some(Text::from(rng.between(1, most).to_string())))
                }
                Request::Put { .. } => Reply::Stored,
                Request::Delete => Reply::Existed(rng.chance(600_000)),
                Request::Cas { .. } => Reply::Swapped(rng.chance(500_000)),
                Request::Incr { .. } => Reply::Number(Some(rng.between(1, 4) as i64)),
            };
            let invoke_ns = rng.below(30);
            let return_ns = invoke_ns + rng.below(20);
            let completion = match rng.below(8) {
                0 => Completion::Unknown,
                1 if rng.chance(300_000) => Completion::Fail { return_ns },
                _ => Completion::Ok {
                    return_ns,
                    answer: Answer { reply, revision: None, position: None },
                },
            };
            let key = Text::from("k");
            let (line, process) = (index + 1, index as u64);
            Operation { line, process, key, request, lifetime_ms: None, invoke_ns, completion }
        })
        .collect::<Vec<_>>();
    let mut history = History { operations };
    history.operations.sort_by_key(|it| it.invoke_ns);
    history
}

fn run_checker(history: &History, checker: Checker) -> KeyResult {
    let options = Options { checkers: vec![checker], ..Options::default() };
    check(history, &options).verdicts.remove(0).keys.remove(0)
}

/// Compares `checkers` with the brute-force checker on `rounds` random histories.
fn agree(seed: u64, rounds: usize, registers_only: bool, checkers: &[Checker]) {
    let mut rng = Rng::new(seed);
    let mut accepted = 0;
    for round in 0..rounds {
        let history = random_history(&mut rng, registers_only);
        let operations: Vec<&Operation> = history.operations.iter().collect();
        let right = brute::is_linearizable(&operations);
        accepted += usize::from(right);
        for &checker in checkers {
            let result = run_checker(&history, checker);
            let agrees = match result {
                KeyResult::Accepted => right,
                KeyResult::Violated(_) => !right,
                KeyResult::Undecided(_) | KeyResult::Unsupported(_) => false,
            };
            assert!(agrees, "round {round}, {checker:?}: {result:?}, but {right}: {history:#?}");
        }
    }
    // Both results occur often enough.
    assert!(accepted * 20 > rounds && accepted * 20 < rounds * 19, "{accepted} of {rounds}");
}

#[test]
fn zones_search_and_definition_agree_on_registers() {
    agree(1, 20_000, true, &[Checker::Zones, Checker::Wgl]);
}

#[test]
fn search_and_definition_agree_on_all_operations() {
    agree(2, 20_000, false, &[Checker::Wgl]);
}

fn settings(seed: u64) -> Settings {
    Settings {
        seed,
        operations: 120,
        keys: 4,
        clients: 5,
        key_sets: 2,
        unknown_ppm: 100_000,
        stale_read: false,
        ttls: false,
    }
}

#[test]
fn histories_of_a_correct_store_are_accepted_by_every_checker() {
    let options = Options { key_sets: Some(2), ..Options::default() };
    for seed in 0..300 {
        let verdicts = check(&generate(&settings(seed)), &options);
        assert_eq!(verdicts.conclusion(), Conclusion::Linearizable, "seed {seed}: {verdicts}");
        let witness = verdicts.verdicts[0].counts();
        assert_eq!(witness.accepted, 4, "seed {seed}: {verdicts}");
    }
}

#[test]
fn the_witness_decides_hot_keys_with_many_unknown_writes() {
    let settings = |seed| Settings {
        operations: 3_000,
        keys: 2,
        clients: 20,
        unknown_ppm: 50_000,
        stale_read: seed % 2 == 0,
        ..settings(seed)
    };
    let options = Options { checkers: vec![Checker::Witness], ..Options::default() };
    let mut planted = 0;
    for seed in 0..20 {
        let history = generate(&settings(seed));
        let is_good = history == generate(&Settings { stale_read: false, ..settings(seed) });
        planted += usize::from(!is_good);
        let conclusion = match is_good {
            true => Conclusion::Linearizable,
            false => Conclusion::Violated,
        };
        let verdicts = check(&history, &options);
        assert_eq!(verdicts.conclusion(), conclusion, "seed {seed}: {verdicts}");
    }
    assert!(planted >= 5, "planted only {planted}");
}

#[test]
fn a_stale_read_in_a_long_history_is_found_by_every_checker() {
    let mut planted = 0;
    for seed in 0..100 {
        let history = generate(&Settings { stale_read: true, ..settings(seed) });
        let is_planted = history != generate(&settings(seed));
        planted += usize::from(is_planted);
        let verdicts = check(&history, &Options::default());
        for verdict in &verdicts.verdicts {
            let found = verdict.violations().next().is_some();
            assert_eq!(found, is_planted, "seed {seed}, {:?}: {verdicts}", verdict.checker);
        }
    }
    assert!(planted > 80, "planted only {planted}");
}

/// Corrupts one response.
fn corrupt(rng: &mut Rng, history: &mut History) {
    let index = rng.below(history.operations.len() as u64) as usize;
    let Completion::Ok { answer, .. } = &mut history.operations[index].completion else { return };
    match &mut answer.reply {
        Reply::Value(value) => *value = Some(Text::from(rng.between(1, 99).to_string())),
        Reply::Existed(is) | Reply::Swapped(is) => *is = !*is,
        Reply::Number(Some(number)) => *number += 1,
        Reply::Stored | Reply::Number(None) => answer.position = None,
    }
}

#[test]
fn the_search_accepts_every_history_that_the_witness_accepts() {
    let mut rng = Rng::new(3);
    let mut rejected = 0;
    for seed in 0..300 {
        let mut history = generate(&Settings { operations: 60, ..settings(seed) });
        corrupt(&mut rng, &mut history);
        let verdicts = check(&history, &Options::default());
        let (witness, search) = (&verdicts.verdicts[0].keys, &verdicts.verdicts[2].keys);
        for (witness, search) in witness.iter().zip(search) {
            if *witness == KeyResult::Accepted {
                let context = format!("seed {seed}: {verdicts}");
                assert!(!matches!(search, KeyResult::Violated(_)), "{context}");
            }
            rejected += usize::from(matches!(search, KeyResult::Violated(_)));
        }
    }
    assert!(rejected > 50, "only {rejected} corrupted histories were wrong");
}

#[test]
fn values_may_expire_in_time_and_not_before() {
    let settings = |seed| Settings {
        operations: 3_000,
        keys: 60,
        unknown_ppm: 20_000,
        ttls: true,
        ..settings(seed)
    };
    let options = Options { key_sets: Some(2), ..Options::default() };
    let mut early = 0;
    for seed in 0..40 {
        let mut history = generate(&settings(seed));
        let verdicts = check(&history, &options);
        assert_eq!(verdicts.conclusion(), Conclusion::Linearizable, "seed {seed}: {verdicts}");
        // The same responses with longer TTLs: values now expire too early.
        for operation in &mut history.operations {
            operation.lifetime_ms = operation.lifetime_ms.map(|it| it * 10);
        }
        early += usize::from(check(&history, &options).conclusion() == Conclusion::Violated);
    }
    assert!(early > 35, "only {early} of 40 histories were found to lose values early");
}
