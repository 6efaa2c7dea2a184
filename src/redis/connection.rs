//! One client's connection: it reads commands, has them done, and answers in their order.

use std::io;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::commands::{find, unknown};
use super::plan::{Own, Plan, draft};
use super::port::Port;
use super::reply::{Reply, Version};
use super::request::{Fault, Received, Requests};
use super::step::failed;
use super::subscriptions::Subscriptions;
use super::wave::Wave;
use super::{Join, keyspace};
use crate::client::{Commit, CommitError, Pipeline, Session};
use crate::clock;
use crate::protocol::time::Span;
use crate::protocol::types::Revision;

/// The most commands that are begun before their answers are written. There are fewer if answers
/// are long: so many that they take about `ANSWER_BYTES_MAX`.
const COMMANDS_AT_ONCE: usize = 1_024;
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Bytes of answers that gather before they are written.
const ANSWER_BYTES: usize = 64 << 10;

/// The most commands of a transaction.
const QUEUED_MAX: usize = 1 << 16;

pub struct Connection {
    pub port: Rc<Port>,
    pub id: u64,
    pub session: Session,
    pipeline: Pipeline,
    pub version: Version,
    pub name: Bytes,
    /// It has not given the password.
    pub is_stranger: bool,
    /// The commands since `MULTI`.
    pub queue: Option<Queue>,
    /// Keys that a transaction depends on, and what they were.
    pub watched: Vec<(Bytes, Option<Revision>)>,
    pub closes: bool,
    subscriptions: Subscriptions,
    wave: Wave,
    /// What is answered once the wave has run.
    due: Vec<Due>,
}

/// A transaction that is being typed.
#[derive(Debug, Default)]
pub struct Queue {
    plans: Vec<Plan>,
    keys: Vec<Bytes>,
    bytes: usize,
    is_broken: bool,
}

/// The answer to a command.
enum Due {
    Reply(Reply),
    /// The next replies of the wave: one, or several that are joined.
    One,
    Each(usize, Join),
}

impl Connection {
    #[must_use]
    pub fn new(port: Rc<Port>, id: u64, session: Session) -> Connection {
        let is_stranger = port.options.password.is_some();
        let pipeline = session.pipeline();
        Connection {
            port,
            id,
            session,
            pipeline,
            version: Version::Two,
            name: Bytes::new(),
            is_stranger,
            queue: None,
            watched: Vec::new(),
            closes: false,
            subscriptions: Subscriptions::default(),
            wave: Wave::default(),
            due: Vec::new(),
        }
    }

    /// Serves the client until it leaves.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn serve(
        &mut self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut requests = Requests::new(self.port.sizes(), self.is_stranger);
        let mut out = BytesMut::new();
        let mut commands: Vec<Received> = Vec::new();
        let mut held = self.port.hold();
        // Until it is known how long they are, answers count as the longest.
        let mut answer_bytes = self.port.options.value_bytes_max;
        loop {
            let mut fault = None;
            let at_once = (ANSWER_BYTES_MAX / answer_bytes.max(1)).clamp(1, COMMANDS_AT_ONCE);
            while commands.len() < at_once {
                match requests.next() {
                    Ok(Some(command)) => commands.push(command),
                    Ok(None) => break,
                    Err(Fault(words)) => {
                        fault = Some(Reply::Error(words));
                        break;
                    }
                }
                // Once it has given the password, its next command may be longer.
                if requests.is_stranger {
                    break;
                }
            }
            let (is_idle, before, count) = (commands.is_empty(), out.len(), commands.len());
            self.run(commands.drain(..), &mut out).await;
            if let Some(each) = (out.len() - before).checked_div(count) {
                answer_bytes = each;
            }
            requests.is_stranger = self.is_stranger;
            if let Some(fault) = fault {
                fault.write(self.version, &mut out);
                self.closes = true;
            }
            if (is_idle || self.closes || out.len() >= ANSWER_BYTES) && !out.is_empty() {
                stream.write_all(&out).await?;
                out.clear();
            }
            if self.closes {
                return stream.shutdown().await;
            }
            if !is_idle {
                continue;
            }
            // Thousands of clients may rest here.
            if requests.received.is_empty() {
                requests.received = BytesMut::new();
            }
            self.port.keep_spare(std::mem::take(&mut self.wave), out);
            let told = tokio::select! {
                biased;
                read = self.port.read(&mut stream, &mut requests.received) => match read? {
                    0 => return Ok(()),
                    _ => Ok(Vec::new()),
                },
                told = self.subscriptions.next() => told,
            };
            (self.wave, out) = self.port.take_spare();
            self.closes = told.is_err();
            let replies = told.unwrap_or_else(|error| vec![error]);
            replies.iter().for_each(|it| it.write(self.version, &mut out));
            if !held.hold(requests.received.len()) {
                let words = "ERR too many unfinished commands are held; try again later";
                Reply::error(words).write(self.version, &mut out);
                self.closes = true;
            }
        }
    }

    async fn run(&mut self, commands: impl Iterator<Item = Received>, out: &mut BytesMut) {
        for received in commands {
            self.port.count_command();
            let plan = match received {
                Received::Command(words) => self.plan(&words),
                Received::TooLong => {
                    let most = self.port.options.value_bytes_max;
                    let words = "ERR string exceeds maximum allowed size";
                    Err(Reply::Error(format!("{words}: the cluster takes {most} bytes")))
                }
            };
            match plan {
                Err(reply) => {
                    if let Some(queue) = &mut self.queue {
                        queue.is_broken = true;
                    }
                    self.due.push(Due::Reply(reply));
                }
                Ok(Plan::Reply(reply)) => self.due.push(Due::Reply(reply)),
                Ok(Plan::One(step)) => {
                    if !self.wave.takes(&step) {
                        self.flush(out).await;
                    }
                    self.wave.add(step);
                    self.due.push(Due::One);
                }
                Ok(Plan::Each(steps, join)) => {
                    if !steps.iter().all(|it| self.wave.takes(it)) {
                        self.flush(out).await;
                    }
                    self.due.push(Due::Each(steps.len(), join));
                    steps.into_iter().for_each(|it| self.wave.add(it));
                }
                Ok(Plan::Own(Own::Subscribe(topic), words)) => {
                    self.flush(out).await;
                    for name in &words[1..] {
                        let added = self.subscriptions.add(&self.port, &self.session, topic, name);
                        let added = Box::pin(added).await;
                        let is_refused = added.is_err();
                        self.due.push(Due::Reply(added.unwrap_or_else(|error| error)));
                        if is_refused {
                            break;
                        }
                    }
                }
                Ok(Plan::Own(Own::Unsubscribe(topic), words)) => {
                    let replies = self.subscriptions.remove(topic, &words[1..]);
                    self.due.extend(replies.into_iter().map(Due::Reply));
                }
                Ok(plan) => {
                    self.flush(out).await;
                    let reply = self.alone(plan).await;
                    if let (Some(queue), Reply::Error(_)) = (&mut self.queue, &reply) {
                        queue.is_broken = true;
                    }
                    reply.write(self.version, out);
                }
            }
            if self.closes {
                break;
            }
        }
        self.flush(out).await;
    }

    /// Runs what has gathered, and writes the answers.
    async fn flush(&mut self, out: &mut BytesMut) {
        let mut replies = Vec::with_capacity(self.due.len());
        if !self.wave.is_empty() {
            self.wave.run(&mut self.pipeline, |reply| replies.push(reply)).await;
        }
        let mut replies = replies.into_iter();
        for due in self.due.drain(..) {
            let reply = match due {
                Due::Reply(reply) => Some(reply),
                Due::One => replies.next(),
                Due::Each(count, join) => Some(join.reply(replies.by_ref().take(count).collect())),
            };
            reply.into_iter().for_each(|it| it.write(self.version, out));
        }
    }

    /// What a command asks for now.
    fn plan(&mut self, words: &[Bytes]) -> Result<Plan, Reply> {
        let command = find(&words[0]).ok_or_else(|| unknown(words))?;
        let is_greeting = matches!(command.name, "auth" | "hello" | "quit" | "reset");
        if self.is_stranger && !is_greeting {
            return Err(Reply::error("NOAUTH Authentication required."));
        }
        let plan = command.plan(words)?;
        if self.version == Version::Two && !self.subscriptions.is_empty() {
            return while_subscribed(command.name, plan, words);
        }
        let bytes_max = self.port.sizes().command_bytes_max;
        let Some(queue) = &mut self.queue else { return Ok(plan) };
        match plan {
            Plan::Own(
                Own::Discard | Own::Exec | Own::Multi | Own::Quit | Own::Reset | Own::Watch,
                _,
            ) => Ok(plan),
            Plan::Own(Own::Subscribe(_) | Own::Unsubscribe(_), _) => {
                Err(Reply::error("ERR Command not allowed inside a transaction"))
            }
            _ if queue.plans.len() >= QUEUED_MAX => {
                Err(Reply::Error(format!("ERR a transaction has at most {QUEUED_MAX} commands")))
            }
            _ if queue.bytes > bytes_max => {
                Err(Reply::Error(format!("ERR a transaction has at most {bytes_max} bytes")))
            }
            plan => {
                queue.bytes += words.iter().map(Bytes::len).sum::<usize>();
                queue.keys.extend(command.keys_of(words).cloned());
                queue.plans.push(plan);
                Ok(Plan::Reply(Reply::Word("QUEUED")))
            }
        }
    }

    /// Does what runs beside nothing else of this client.
    async fn alone(&mut self, plan: Plan) -> Reply {
        match plan {
            Plan::Keys(keys) => {
                let may_flush = self.port.options.may_flush;
                keyspace::run(&self.session, &self.port.notes, &keys, may_flush).await
            }
            Plan::Own(Own::Exec, _) => self.exec().await,
            Plan::Own(Own::Watch, words) => self.watch(&words[1..]).await,
            Plan::Own(own, words) => self.own(own, &words).await,
            plan => {
                let replies = self.commit(&[plan]).await;
                replies.map_or_else(|error| error, |mut it| it.pop().unwrap_or(Reply::Null))
            }
        }
    }

    async fn watch(&mut self, keys: &[Bytes]) -> Reply {
        if self.queue.is_some() {
            return Reply::error("ERR WATCH inside MULTI is not allowed");
        }
        if self.watched.len() + keys.len() > QUEUED_MAX {
            return Reply::Error(format!("ERR a client watches at most {QUEUED_MAX} keys"));
        }
        for key in keys {
            match self.session.transaction().revision(key).await {
                Ok(revision) => self.watched.push((key.clone(), revision)),
                Err(error) => return failed(&error),
            }
        }
        Reply::OK
    }

    async fn exec(&mut self) -> Reply {
        let Some(Queue { plans, keys, is_broken, .. }) = self.queue.take() else {
            return Reply::error("ERR EXEC without MULTI");
        };
        if is_broken {
            self.watched.clear();
            return Reply::error("EXECABORT Transaction discarded because of previous errors.");
        }
        if self.port.options.may_split && self.watched.is_empty() {
            match self.session.are_together(&keys).await {
                Ok(true) => {}
                Ok(false) => return self.one_by_one(plans).await,
                Err(error) => return failed(&error),
            }
        }
        let done = self.commit(&plans).await;
        self.watched.clear();
        done.map_or_else(|error| error, Reply::List)
    }

    /// Does the commands of a transaction one after the other. Each is atomic by itself alone.
    async fn one_by_one(&mut self, plans: Vec<Plan>) -> Reply {
        let mut replies = Vec::with_capacity(plans.len());
        for plan in plans {
            let (steps, join) = match plan {
                Plan::Reply(reply) => {
                    replies.push(reply);
                    continue;
                }
                Plan::One(step) => (vec![step], None),
                Plan::Each(steps, join) => (steps, Some(join)),
                plan => {
                    replies.push(Box::pin(self.alone(plan)).await);
                    continue;
                }
            };
            let mut told = Vec::with_capacity(steps.len());
            steps.into_iter().for_each(|it| self.wave.add(it));
            self.wave.run(&mut self.pipeline, |reply| told.push(reply)).await;
            replies.push(match join {
                Some(join) => join.reply(told),
                None => told.pop().unwrap_or(Reply::Null),
            });
        }
        Reply::List(replies)
    }

    /// Does all plans at one moment, and again if others got ahead. An aborted transaction is an
    /// error of its own.
    async fn commit(&mut self, plans: &[Plan]) -> Result<Vec<Reply>, Reply> {
        let until = clock::now() + Span::from(self.port.options.timeout);
        loop {
            let mut transaction = self.session.transaction();
            for (key, known) in &self.watched {
                let now = transaction.revision(key).await.map_err(|error| failed(&error))?;
                if now != *known {
                    return Err(Reply::NullList);
                }
            }
            let mut replies = Vec::with_capacity(plans.len());
            for plan in plans {
                let reply = match plan {
                    Plan::Own(own, words) => Box::pin(self.own(*own, words)).await,
                    plan => draft(plan, &mut transaction).await.map_err(|error| failed(&error))?,
                };
                replies.push(reply);
            }
            match transaction.commit().await {
                Ok(Commit::Done { .. }) => return Ok(replies),
                Ok(Commit::Conflict) if clock::now() < until => {}
                Ok(Commit::Conflict) => {
                    let words = "TRYAGAIN others changed these keys first, again and again";
                    return Err(Reply::error(words));
                }
                Err(CommitError::Failed(error)) => return Err(failed(&error)),
                Err(apart) => {
                    return Err(Reply::Error(format!(
                        "CROSSSLOT Keys in request don't hash to the same slot: {apart}"
                    )));
                }
            }
        }
    }

    /// Forgets all that the client has set.
    pub fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.queue = None;
        self.watched.clear();
        self.name = Bytes::new();
        self.version = Version::Two;
        self.is_stranger = self.port.options.password.is_some();
    }

    /// Takes a password.
    pub fn authenticate(&mut self, password: &[u8]) -> Result<(), Reply> {
        match &self.port.options.password {
            None => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            )),
            // The time that this takes says nothing of where the two differ.
            Some(known) if is_same(known, password) => {
                self.is_stranger = false;
                Ok(())
            }
            Some(_) => {
                Err(Reply::error("WRONGPASS invalid username-password pair or user is disabled."))
            }
        }
    }
}

/// In version 2 a subscriber cannot tell replies from messages, so it has few commands.
fn while_subscribed(name: &str, plan: Plan, words: &[Bytes]) -> Result<Plan, Reply> {
    match plan {
        Plan::Own(Own::Subscribe(_) | Own::Unsubscribe(_) | Own::Quit | Own::Reset, _) => Ok(plan),
        _ if name == "ping" => {
            let text = Reply::Text(words.get(1).cloned().unwrap_or_default());
            Ok(Plan::Reply(Reply::List(vec![Reply::text("pong"), text])))
        }
        _ => Err(Reply::Error(format!(
            "ERR Can't execute '{name}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET \
             are allowed in this context"
        ))),
    }
}

fn is_same(one: &[u8], other: &[u8]) -> bool {
    let differ = one.iter().zip(other).fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differ == 0
}
