//! Goal: the protocol does, step by step, what the transcripts in `tests/scenarios` say.
//! Method: each file scripts a quiet world (exact clocks, steady network, fixed seed). Its lines
//! run in order, and the world's output is compared with the lines in the file.
//!
//! ```text
//!   cluster servers=3 copies=2 sets=1 [spawn] [floor=2] [idle=3000ms]
//!   run 500ms                         let time pass
//!   until served|redundant|quiet 5s   wait for a condition; so do the next two
//!   until step invalidate|copy-primary|copy-secondary|resume 5s
//!   until set 0 epoch=2 [primary=s2] [secondaries=s3,s1] 5s
//!   expect served|redundant|set 0 ..  assert it now
//!   put KEY V, delete KEY, incr KEY N, cas KEY V W, get KEY     -> the result
//!   begin NAME put KEY V              without waiting; end NAME -> the result
//!   ... @s1                           sends it to that server, without retries
//!   kill|start|stop s1|meta           pause s1 400ms        fuse s1|meta 3 (dies after 3 effects)
//!   cut s1 s2 [oneway]                mend s1 s2            heal
//!   status                            prints all key sets, for comparison
//! ```
//!
//! A key `0/a` is in key set 0. Lines beginning with `|` are the output of the line above;
//! `TANDEM_BLESS=1` rewrites them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use tandem_protocol::message::{Command, Expect, Reply};
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, Key, KeySet, ServerId, Value, Written};
use tandem_session::session::{NotDoneReason, SessionCallOutcome};
use tandem_sim::clients::workload::key_in;
use tandem_sim::faults::Fault;
use tandem_sim::invariants::healed;
use tandem_sim::oracle::OperationId;
use tandem_sim::trace::Trace;
use tandem_sim::{ClientId, Node, World, WorldSettings};

/// The output of a line, or the reason why the line failed.
type Output = Result<String, String>;

struct Script {
    world: World,
    /// The client that follows the view, and one for each server that is addressed directly.
    clients: BTreeMap<Option<ServerId>, ClientId>,
    pending: BTreeMap<String, (ClientId, OperationId)>,
}

fn span(text: &str) -> Result<Span, String> {
    let parse =
        |number: &str, unit: u64| number.parse().map(|it: u64| Span::from_millis(it * unit));
    let parsed = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => parse(number, 1),
        (None, Some(number)) => parse(number, 1_000),
        (None, None) => return Err(format!("{text} is not a duration")),
    };
    parsed.map_err(|error| format!("{text}: {error}"))
}

fn node(text: &str) -> Result<Node, String> {
    if text == "meta" {
        return Ok(Node::Meta);
    }
    let number = text.strip_prefix('s').and_then(|number| number.parse().ok());
    number.map(|it| Node::Server(ServerId(it))).ok_or(format!("{text} is not a node"))
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|error| format!("{text}: {error}"))
}

/// `k0 e2 {s2,[s3]}`: key set, epoch, primary and secondaries.
fn notation(set: KeySet, configuration: &Configuration) -> String {
    let secondaries: Vec<_> =
        configuration.secondaries.iter().map(|it| it.server.to_string()).collect();
    let (epoch, primary) = (configuration.epoch, configuration.primary.server);
    format!("{set} {epoch} {{{primary},[{}]}}", secondaries.join(","))
}

fn outcome(outcome: &SessionCallOutcome) -> String {
    match outcome {
        SessionCallOutcome::Done(answer) => match answer {
            Reply::Found { value, .. } => String::from_utf8_lossy(value).into_owned(),
            Reply::Absent { .. } => "absent".to_owned(),
            Reply::Written { written, .. } => match written {
                Written::Stored => "stored".to_owned(),
                Written::Deleted => "deleted".to_owned(),
                Written::Counter(number) => number.to_string(),
            },
            Reply::Mismatch { .. } => "mismatch".to_owned(),
            other => format!("{other:?}"),
        },
        SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal)) => {
            let words = format!("{refusal:?}");
            let name = words.split([' ', '{']).next().unwrap_or_default();
            format!("refused {name}")
        }
        SessionCallOutcome::NotDone(_) => "not done".to_owned(),
        SessionCallOutcome::Unknown(_) => "unknown".to_owned(),
    }
}

impl Script {
    fn new(words: &[&str]) -> Result<Script, String> {
        let mut settings = WorldSettings::quiet(3, 2, 1);
        for word in words {
            match word.split_once('=') {
                Some(("servers", it)) => settings.servers = number(it)? as u16,
                Some(("copies", it)) => settings.copies = number(it)? as u16,
                Some(("sets", it)) => settings.key_sets = number(it)? as u16,
                Some(("floor", it)) => settings.min_write_copies = number(it)? as u16,
                Some(("idle", it)) => settings.network.idle = span(it)?,
                None if *word == "spawn" => settings.spawn = true,
                Some(_) | None => return Err(format!("{word} is not a cluster property")),
            }
        }
        let trace = match std::env::var_os("TANDEM_TRACE") {
            Some(_) => Trace::with_text(),
            None => Trace::default(),
        };
        let mut world = World::new(settings, 1, trace);
        world.start_all();
        Ok(Script { world, clients: BTreeMap::new(), pending: BTreeMap::new() })
    }

    fn line(&mut self, words: &[&str]) -> Output {
        let output = match words {
            ["run", time] => {
                self.world.run(span(time)?);
                Ok(String::new())
            }
            ["until", condition @ .., time] => self.until(condition, span(time)?),
            ["expect", condition @ ..] => match self.obstacle(condition)? {
                None => Ok(String::new()),
                Some(obstacle) => Err(obstacle),
            },
            ["begin", name, operation @ ..] => {
                let pending = self.begin(operation)?;
                self.pending.insert((*name).to_owned(), pending);
                Ok(String::new())
            }
            ["end", name, "->", expected @ ..] => {
                let pending = self.pending.remove(*name).ok_or(format!("{name} never began"))?;
                self.end(pending.0, pending.1, &expected.join(" "))
            }
            ["status"] => Ok(self.status()),
            ["put" | "get" | "delete" | "incr" | "cas", ..] => {
                let arrow = words.iter().position(|word| *word == "->").unwrap_or(words.len());
                let pending = self.begin(&words[..arrow])?;
                let expected = words.get(arrow + 1..).unwrap_or_default().join(" ");
                self.end(
                    pending.0,
                    pending.1,
                    if expected.is_empty() { "stored" } else { &expected },
                )
            }
            _ => self.fault(words),
        };
        match &self.world.violation {
            Some(violation) => Err(violation.to_string()),
            None => output,
        }
    }

    fn fault(&mut self, words: &[&str]) -> Output {
        let world = &mut self.world;
        match words {
            ["kill", it] => world.kill(node(it)?),
            ["start", it] => world.start(node(it)?),
            ["stop", it] => match node(it)? {
                Node::Server(server) => world.ask_to_stop(server),
                other => return Err(format!("{other} cannot be asked to stop")),
            },
            ["pause", it, time] => world.freeze(node(it)?, span(time)?),
            ["fuse", it, effects] => {
                world.schedule_fault(
                    Span::ZERO,
                    Fault::KillSoon(node(it)?, number(effects)? as u32),
                );
                world.run(Span::ZERO);
            }
            ["cut", from, to, "oneway"] => world.cut(node(from)?, node(to)?),
            ["cut", one, other] => {
                world.cut(node(one)?, node(other)?);
                world.cut(node(other)?, node(one)?);
            }
            ["mend", one, other] => {
                world.mend(node(one)?, node(other)?);
                world.mend(node(other)?, node(one)?);
            }
            ["heal"] => world.mend_all(),
            _ => return Err("unknown command".to_owned()),
        }
        Ok(String::new())
    }

    fn until(&mut self, condition: &[&str], time: Span) -> Output {
        let end = self.world.now() + time;
        loop {
            let Some(obstacle) = self.obstacle(condition)? else { return Ok(String::new()) };
            let alive = self.world.now() < end && self.world.violation.is_none();
            if !alive || !self.world.step() {
                return Err(format!("not within {} ms: {obstacle}", time.as_millis()));
            }
        }
    }

    /// Why a condition does not hold; none if it holds.
    fn obstacle(&self, condition: &[&str]) -> Result<Option<String>, String> {
        let world = &self.world;
        match condition {
            ["served"] => Ok(healed::unavailable(world)),
            ["redundant"] => Ok(healed::obstacle(world)),
            ["step", name] => {
                let wanted = match *name {
                    "invalidate" => RecoveryStep::Invalidate,
                    "copy-primary" => RecoveryStep::CopyPrimary,
                    "copy-secondary" => RecoveryStep::CopySecondary,
                    "resume" => RecoveryStep::Resume,
                    "done" => RecoveryStep::Done,
                    other => return Err(format!("{other} is not a recovery step")),
                };
                let last = world.meta.disk.recoveries().last().map(|it| it.step);
                Ok((last < Some(wanted)).then(|| format!("the recovery is at {last:?}")))
            }
            ["set", set, properties @ ..] => {
                let set = KeySet(number(set)? as u16);
                let row = world.meta.disk.set(set);
                let Some(it) = row.and_then(|row| row.configuration.as_ref()) else {
                    return Ok(Some(format!("{set} is unborn")));
                };
                let secondaries: Vec<_> =
                    it.secondaries.iter().map(|member| member.server.to_string()).collect();
                let actual = [
                    ("epoch", it.epoch.0.to_string()),
                    ("primary", it.primary.server.to_string()),
                    ("secondaries", secondaries.join(",")),
                ];
                for property in properties.iter() {
                    let (name, wanted) = property.split_once('=').ok_or("name=value is missing")?;
                    let known = actual.iter().find(|(known, _)| *known == name);
                    if known.ok_or(format!("{name} is not a key set property"))?.1 != wanted {
                        return Ok(Some(notation(set, it)));
                    }
                }
                Ok(None)
            }
            other => Err(format!("{other:?} is not a condition")),
        }
    }

    fn status(&self) -> String {
        let mut text = String::new();
        for row in self.world.meta.disk.sets() {
            let line = match &row.configuration {
                Some(configuration) => notation(row.set, configuration),
                None => format!("{} unborn", row.set),
            };
            let _ = writeln!(text, "| {line} {:?}", row.state);
        }
        text
    }

    /// Begins an operation, at the primary or at one named server.
    fn begin(&mut self, words: &[&str]) -> Result<(ClientId, OperationId), String> {
        let (words, server) = match words.split_last() {
            Some((last, rest)) if last.starts_with('@') => match node(&last[1..])? {
                Node::Server(server) => (rest, Some(server)),
                other => return Err(format!("{other} serves no clients")),
            },
            _ => (words, None),
        };
        let sets = self.world.settings.key_sets;
        let key = |name: &str| match name.split_once('/') {
            Some((set, _)) => Ok(key_in(KeySet(number(set)? as u16), sets, name)),
            None => Ok::<_, String>(Key::copy_from_slice(name.as_bytes())),
        };
        let value = |text: &str| Value::copy_from_slice(text.as_bytes());
        let operation = match words {
            ["put", name, text] => Command::Put { key: key(name)?, value: value(text) },
            ["get", name] => Command::Get { key: key(name)? },
            ["delete", name] => Command::Delete { key: key(name)? },
            ["incr", name, by] => {
                let by = by.parse().map_err(|error| format!("{by}: {error}"))?;
                Command::Incr { key: key(name)?, by }
            }
            ["cas", name, old, new] => Command::Cas {
                key: key(name)?,
                expect: Expect::Value(value(old)),
                value: Some(value(new)),
            },
            _ => return Err("unknown operation".to_owned()),
        };
        let world = &mut self.world;
        let client = *self.clients.entry(server).or_insert_with(|| world.add_client(server, None));
        let timeout = match server {
            Some(_) => Span::from_millis(1_000),
            None => Span::from_millis(10_000),
        };
        Ok((client, world.submit(client, operation, timeout)))
    }

    fn end(&mut self, client: ClientId, operation: OperationId, expected: &str) -> Output {
        let known = |world: &World| {
            world.clients.get(&client).and_then(|it| it.running.outcomes.get(&operation).cloned())
        };
        self.world.run_until(Span::from_millis(30_000), |world| known(world).is_some());
        let output = known(&self.world).map_or("no result".to_owned(), |it| outcome(&it));
        if output == expected {
            Ok(String::new())
        } else {
            Err(format!("the result was: {output}"))
        }
    }

    /// Checks that the clients' history is linearizable, after a transcript has run.
    fn finish(&self) -> Result<(), String> {
        self.world.invariants.linearizable.finish(&self.world.truth)
    }
}

/// Runs a transcript; returns its text with the actual output.
fn play(text: &str) -> Output {
    let mut written = String::new();
    let mut script: Option<Script> = None;
    for (index, line) in text.lines().enumerate() {
        if line.starts_with('|') {
            continue;
        }
        let _ = writeln!(written, "{line}");
        let words: Vec<_> = line.split_whitespace().collect();
        let output = match (words.as_slice(), &mut script) {
            ([] | ["#", ..] | ["#goal:" | "#method:", ..], _) => Ok(String::new()),
            (["cluster", properties @ ..], None) => {
                script = Some(Script::new(properties)?);
                Ok(String::new())
            }
            (words, Some(script)) => script.line(words),
            (_, None) => Err("a transcript begins with `cluster`".to_owned()),
        };
        match output {
            Ok(output) => written.push_str(&output),
            Err(error) => {
                let trace = script.map(|it| it.world.trace.text()).unwrap_or_default();
                return Err(format!("{trace}line {}: {line}\n  {error}", index + 1));
            }
        }
    }
    let script = script.ok_or("an empty transcript")?;
    script.finish()?;
    Ok(written)
}

fn transcripts() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios");
    let files = std::fs::read_dir(&directory).expect("tests/scenarios is a directory");
    let mut found: Vec<_> = files.filter_map(|file| file.ok().map(|file| file.path())).collect();
    found.retain(|path| path.extension().is_some_and(|it| it == "txt"));
    found.sort();
    found
}

#[test]
fn every_transcript_runs_as_written() {
    let only = std::env::var("TANDEM_SCENARIO").unwrap_or_default();
    let bless = std::env::var_os("TANDEM_BLESS").is_some();
    let (mut ran, mut failures) = (0, String::new());
    for path in transcripts() {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        if !name.contains(&only) {
            continue;
        }
        ran += 1;
        let text = std::fs::read_to_string(&path).expect("a transcript is text");
        let headed = text.starts_with("# goal: ") && text.contains("\n# method: ");
        match play(&text) {
            _ if !headed => failures.push_str(&format!("{name}: no goal or no method\n")),
            Ok(written) if written == text => {}
            Ok(written) if bless => std::fs::write(&path, written).expect("it can be written"),
            Ok(written) => failures.push_str(&format!("{name}: the actual output is\n{written}\n")),
            Err(error) => failures.push_str(&format!("{name}: {error}\n")),
        }
    }
    assert!(ran > 0, "no transcript in tests/scenarios: actual is nothing to prove anything");
    assert!(failures.is_empty(), "\n{failures}");
    println!("{ran} transcripts");
}

#[test]
fn an_incorrect_transcript_fails() {
    let head = "cluster servers=3 copies=2 sets=1\nuntil redundant 5s\n";
    assert!(play(&format!("{head}put a 1\nget a -> 1\n")).is_ok());
    assert!(play(&format!("{head}put a 1\nget a -> 2\n")).is_err());
    assert!(play(&format!("{head}expect set 0 epoch=7\n")).is_err());
    assert!(play(&format!("{head}nonsense\n")).is_err());
    assert!(play("").is_err());
}
