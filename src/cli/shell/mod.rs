//! The shell: commands one after the other, with a history and completion.
//!
//! It takes the same commands as the program. A client stays connected meanwhile, and finds its way
//! when servers fail.

mod editing;
pub(super) mod words;

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustyline::Editor;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use tandem_config::ClusterConfig;
use tandem_os::clock;
use tandem_server::{Exit, finish_logs, say};

use self::editing::Editing;
use super::meaning::Invocation;
use super::{help, understand};
use crate::run::Connected;

/// Where lines are kept, below the folder for such files.
const HISTORY: &str = "tandem/history";

/// The prompt for the rest of a line with an invalid byte, which must not run as a command.
const DISCARDING: &str = "(press Enter to continue) ";

/// The options that were given with the shell count for each of its commands.
pub(super) struct Given {
    pub config: PathBuf,
    pub name: Option<String>,
    pub timeout: Option<Duration>,
}

/// Takes commands until the end of the input.
pub(super) fn run(config: &ClusterConfig, given: &Given) -> Exit {
    let connected = Connected::new(config, given.name.clone());
    let helper = Editing { connected: &connected };
    let editor: Result<Editor<Editing<'_, '_>, FileHistory>, _> = Editor::new();
    let mut editor = match editor {
        Ok(editor) => editor,
        Err(error) => {
            say(format_args!("tandem: cannot start the shell on this terminal: {error}"));
            return Exit::Usage;
        }
    };
    editor.set_helper(Some(helper));
    let history = history();
    if let Some(history) = &history {
        // There is none the first time.
        let _ = editor.load_history(history);
    }
    println!("Type `help` to list commands. Tab completes commands and keys; Ctrl-D exits.");
    let mut is_discarding = false;
    let exit = 'input: loop {
        let prompt = if is_discarding { DISCARDING.to_owned() } else { prompt(config, &connected) };
        let input = match editor.readline(&prompt) {
            Ok(input) if !is_discarding => input,
            Ok(_) | Err(ReadlineError::Interrupted) => {
                is_discarding = false;
                continue;
            }
            Err(ReadlineError::Eof) => break Exit::Done,
            Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                say(r"tandem: line discarded: not valid UTF-8; enter raw bytes as $'\xe9'");
                // The message must precede the prompt.
                finish_logs();
                is_discarding = true;
                continue;
            }
            Err(error) => {
                say(format_args!("tandem: cannot read from the terminal: {error}"));
                break Exit::Usage;
            }
        };
        let entered = words::split(&input);
        if !entered.is_complete {
            say("tandem: unclosed quote; no command was run");
            continue;
        }
        for statement in entered.statements.iter().filter(|it| !it.words.is_empty()) {
            let arguments = statement.arguments();
            if arguments.as_ref().is_ok_and(|it| it[0] == "exit" || it[0] == "quit") {
                break 'input Exit::Done;
            }
            // As in bash, a leading space keeps a secret out of the history.
            if !statement.text.starts_with(' ') {
                // The shell also works without a history.
                let _ = editor.add_history_entry(statement.text);
                if let Some(history) = &history {
                    let _ = editor.append_history(history);
                }
            }
            match arguments {
                Ok(arguments) => obey(&connected, given, arguments),
                Err(wrong) => say(format_args!("tandem: {wrong}")),
            }
        }
    };
    connected.close();
    exit
}

/// Runs one command, and reports its duration.
fn obey(connected: &Connected<'_>, given: &Given, words: Vec<OsString>) {
    if matches!(&words[..], [word] if ["help", "--help", "-h", "?"].iter().any(|it| word == it)) {
        print!("{}", help::shell());
        return;
    }
    let program = [OsString::from("tandem"), "--config".into(), given.config.clone().into()];
    let invocation = match understand(program.into_iter().chain(words)) {
        Ok(invocation) => invocation,
        Err(error) => {
            // It goes to the terminal, or nowhere.
            let _ = error.print();
            return;
        }
    };
    let begun = clock::now();
    match invocation {
        Invocation::Client { config, .. } if config != given.config => {
            say("tandem: the shell is connected to one cluster; start a new shell to use --config");
        }
        Invocation::Client { mut request, .. } => {
            request.timeout = request.timeout.or(given.timeout);
            let exit = connected.run(request);
            let took = clock::now().since(begun).0 as f64 / 1e6;
            let code = if exit == Exit::Done {
                String::new()
            } else {
                format!(", exit code {}", exit.code())
            };
            say(format_args!("({took:.1} ms{code})"));
        }
        Invocation::Text(text) => print!("{text}"),
        _ => say(format_args!("tandem: this command is not available in the shell")),
    }
}

/// The cluster, and what is wrong with it.
fn prompt(config: &ClusterConfig, connected: &Connected<'_>) -> String {
    match connected.trouble() {
        None => format!("{}> ", config.name()),
        Some(trouble) => format!("{} ({trouble})> ", config.name()),
    }
}

fn history() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
    let path = state.join(HISTORY);
    std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/"))).ok()?;
    Some(path)
}
