//! Commands that concern the connection or the side-car itself.

use bytes::Bytes;
use tandem_os::clock;

use super::commands::{COMMANDS, Command, find, is, syntax, wrong_count};
use super::connection::Connection;
use super::number::integer;
use super::plan::Own;
use super::reply::{Reply, Version};
use super::step::not_an_integer;
use super::transaction::{Queue, Watched};

/// The version of Redis whose commands these are.
const REDIS_VERSION: &str = "7.2.0";

/// What `CONFIG GET` knows. Clients ask for some of it when they connect.
const SETTINGS: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", "KEg$"),
    ("save", ""),
    ("timeout", "0"),
];

impl Connection {
    pub(super) async fn own(&mut self, own: Own, words: &[Bytes]) -> Reply {
        let told = match own {
            Own::Auth => self.auth(&words[1..]),
            Own::Client => self.client(&words[1..]),
            Own::Command => command(&words[1..]),
            Own::Config => config(&words[1..]),
            Own::Discard => match self.queue.take() {
                Some(_) => {
                    self.watched = Watched::default();
                    Ok(Reply::OK)
                }
                None => Err(Reply::error("ERR DISCARD without MULTI")),
            },
            Own::Hello => self.hello(&words[1..]),
            Own::Info => Ok(self.info(&words[1..])),
            Own::Multi => {
                self.queue = Some(Queue::default());
                Ok(Reply::OK)
            }
            Own::Quit => {
                self.closes = true;
                Ok(Reply::OK)
            }
            Own::Reset => {
                self.reset();
                Ok(Reply::Word("RESET"))
            }
            Own::Unwatch => {
                self.watched = Watched::default();
                Ok(Reply::OK)
            }
            Own::Wait => self.copies(&words[1..]).await,
            Own::Exec | Own::Watch | Own::Subscribe(_) | Own::Unsubscribe(_) => Err(syntax()),
        };
        told.unwrap_or_else(|error| error)
    }

    fn auth(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let wrong =
            || Reply::error("WRONGPASS invalid username-password pair or user is disabled.");
        match (words, &self.port.options.password) {
            ([_], None) => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            )),
            ([user, _], _) if user != "default" => Err(wrong()),
            ([given] | [_, given], Some(password)) if !is_same(given, password) => Err(wrong()),
            ([_] | [_, _], _) => {
                self.is_stranger = false;
                Ok(Reply::OK)
            }
            _ => Err(syntax()),
        }
    }

    fn hello(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let mut version = self.version;
        let mut rest = words.iter();
        if let Some(word) = rest.next() {
            version = match integer(word) {
                Some(2) => Version::Two,
                Some(3) => Version::Three,
                Some(_) => return Err(Reply::error("NOPROTO unsupported protocol version")),
                None => {
                    let words = "ERR Protocol version is not an integer or out of range";
                    return Err(Reply::error(words));
                }
            };
        }
        let mut name = None;
        while let Some(word) = rest.next() {
            match rest.as_slice() {
                [user, password, ..] if is(word, "auth") => {
                    self.auth(&[user.clone(), password.clone()])?;
                    rest.nth(1);
                }
                [given, ..] if is(word, "setname") => {
                    name = Some(checked_name(given)?);
                    rest.next();
                }
                _ => {
                    let word = String::from_utf8_lossy(word);
                    return Err(Reply::Error(format!("ERR Syntax error in HELLO option '{word}'")));
                }
            }
        }
        if self.is_stranger {
            return Err(Reply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                 HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client \
                 and select the RESP protocol version at the same time",
            ));
        }
        self.name = name.unwrap_or_else(|| self.name.clone());
        self.version = version;
        let proto = if version == Version::Two { 2 } else { 3 };
        let pair = |name: &str, value| (Reply::text(name), value);
        Ok(Reply::Map(vec![
            pair("server", Reply::text("redis")),
            pair("version", Reply::text(REDIS_VERSION)),
            pair("proto", Reply::Number(proto)),
            pair("id", Reply::Number(self.id as i64)),
            pair("mode", Reply::text("standalone")),
            pair("role", Reply::text("master")),
            pair("modules", Reply::List(Vec::new())),
        ]))
    }

    fn client(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let shown = |it: &Connection| {
            let name = String::from_utf8_lossy(&it.name).into_owned();
            let resp = if it.version == Version::Two { 2 } else { 3 };
            format!("id={} name={name} db=0 resp={resp}\n", it.id)
        };
        match words {
            [word] if is(word, "id") => Ok(Reply::Number(self.id as i64)),
            [word] if is(word, "getname") => Ok(match self.name.is_empty() {
                true => Reply::Null,
                false => Reply::Text(self.name.clone()),
            }),
            [word, name] if is(word, "setname") => {
                self.name = checked_name(name)?;
                Ok(Reply::OK)
            }
            [word, _, _] if is(word, "setinfo") => Ok(Reply::OK),
            [word] if is(word, "info") => Ok(Reply::text(shown(self))),
            [word, ..] if is(word, "list") => Ok(Reply::text(shown(self))),
            [word, how] if (is(word, "no-evict") || is(word, "no-touch")) && is_switch(how) => {
                Ok(Reply::OK)
            }
            [word, how] if is(word, "reply") && is(how, "on") => Ok(Reply::OK),
            [word, ..] => {
                let word = String::from_utf8_lossy(word);
                Err(Reply::Error(format!("ERR CLIENT {word} is not supported")))
            }
            [] => Err(wrong_count("client")),
        }
    }

    fn info(&self, wanted: &[Bytes]) -> Reply {
        let port = &self.port;
        let up = clock::now().since(port.since).0 / 1_000_000_000;
        let process = std::process::id();
        let version = env!("CARGO_PKG_VERSION");
        let (clients, commands) = (port.clients.get(), port.commands.get());
        let sections = [
            (
                "Server",
                format!(
                    "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\n\
                     tandem_version:{version}\r\nprocess_id:{process}\r\n\
                     uptime_in_seconds:{up}\r\n"
                ),
            ),
            ("Clients", format!("connected_clients:{clients}\r\n")),
            ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n".to_owned()),
            ("Persistence", "loading:0\r\naof_enabled:1\r\n".to_owned()),
            ("Stats", format!("total_commands_processed:{commands}\r\n")),
            ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
            ("Cluster", "cluster_enabled:0\r\n".to_owned()),
        ];
        let is_wanted = |name: &str| {
            let all = |it: &Bytes| ["all", "default", "everything"].iter().any(|all| is(it, all));
            wanted.is_empty() || wanted.iter().any(|it| is(it, name) || all(it))
        };
        let shown = sections.iter().filter(|(name, _)| is_wanted(name));
        let text: Vec<String> = shown.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect();
        Reply::text(text.join("\r\n"))
    }

    /// How many copies beside the first have every write that was answered.
    async fn copies(&self, words: &[Bytes]) -> Result<Reply, Reply> {
        for word in words {
            if integer(word).ok_or_else(not_an_integer)? < 0 {
                return Err(Reply::error("ERR timeout is negative"));
            }
        }
        let view = self.port.client.view(self.port.options.timeout).await;
        let view = view.map_err(|reason| Reply::Error(format!("TRYAGAIN {reason}")))?;
        let copies = view.sets.iter().filter_map(|it| it.configuration.as_ref());
        let fewest = copies.map(|it| it.secondaries.len()).min();
        Ok(Reply::Number(fewest.unwrap_or(0) as i64))
    }
}

/// Compares in a time that does not depend on where the two differ.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    let differ = one.iter().zip(other).fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differ == 0
}

fn is_switch(word: &[u8]) -> bool {
    is(word, "on") || is(word, "off")
}

fn checked_name(name: &Bytes) -> Result<Bytes, Reply> {
    if name.iter().all(|it| (b'!'..=b'~').contains(it)) {
        return Ok(Bytes::copy_from_slice(name));
    }
    let words = "ERR Client names cannot contain spaces, newlines or special characters.";
    Err(Reply::error(words))
}

fn config(words: &[Bytes]) -> Result<Reply, Reply> {
    match words {
        [word, patterns @ ..] if is(word, "get") && !patterns.is_empty() => {
            let is_asked = |name: &str| {
                let matches =
                    |it: &Bytes| super::glob::matches(&it.to_ascii_lowercase(), name.as_bytes());
                patterns.iter().any(matches)
            };
            let found = SETTINGS.iter().filter(|(name, _)| is_asked(name));
            let pair = |&(name, value): &(&str, &str)| (Reply::text(name), Reply::text(value));
            Ok(Reply::Map(found.map(pair).collect()))
        }
        // Programs switch notifications on before they subscribe. They are always on.
        [word, name, _] if is(word, "set") && is(name, "notify-keyspace-events") => Ok(Reply::OK),
        [word] if is(word, "resetstat") => Ok(Reply::OK),
        _ => Err(Reply::error("ERR only CONFIG GET is supported; change settings in cluster.toml")),
    }
}

fn command(words: &[Bytes]) -> Result<Reply, Reply> {
    match words {
        [] => Ok(Reply::List(COMMANDS.iter().map(described).collect())),
        [word] if is(word, "count") => Ok(Reply::Number(COMMANDS.len() as i64)),
        [word, ..] if is(word, "docs") => Ok(Reply::Map(Vec::new())),
        [word] if is(word, "list") => {
            Ok(Reply::List(COMMANDS.iter().map(|it| Reply::text(it.name)).collect()))
        }
        [word] if is(word, "info") => command(&[]),
        [word, names @ ..] if is(word, "info") => {
            let known = |it: &Bytes| find(it).map_or(Reply::NullList, described);
            Ok(Reply::List(names.iter().map(known).collect()))
        }
        [word, words @ ..] if is(word, "getkeys") && !words.is_empty() => {
            let command =
                find(&words[0]).ok_or_else(|| Reply::error("ERR Invalid command specified"))?;
            command.check_arity(words)?;
            let keys: Vec<Reply> = command.keys_of(words).cloned().map(Reply::Text).collect();
            if keys.is_empty() {
                return Err(Reply::error("ERR The command has no key arguments"));
            }
            Ok(Reply::List(keys))
        }
        _ => Err(Reply::error("ERR unknown subcommand or wrong number of arguments for 'command'")),
    }
}

fn described(command: &Command) -> Reply {
    let (first, last, step) = command.keys;
    let flag = if command.is_write { "write" } else { "readonly" };
    let number = |it: i32| Reply::Number(i64::from(it));
    Reply::List(vec![
        Reply::text(command.name),
        number(command.words),
        Reply::List(vec![Reply::Word(flag)]),
        number(first),
        number(last),
        number(step),
    ])
}
