//! `tandem manual`: writes one man page for each command, with the same text as `--help`.
//!
//! `clap_mangen` renders the synopsis, the description and the options. The command sections and
//! the examples are rendered here, because it would join the examples into a single paragraph.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap_mangen::Man;
use tandem_server::Exit;

use crate::command::{CliCommand, CommandEntry, CommandSyntax, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::{self, help};

/// Write the man pages to a directory.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output directory, such as ~/.local/share/man/man1.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::process(self))
    }
}

impl LocalTask for Args {
    fn run(&self, _: &GlobalOptions) -> Result<Exit, CommandError> {
        write(&self.directory).map(|()| Exit::Success).map_err(|error| {
            CommandError::usage(format!("cannot write to {}: {error}", self.directory.display()))
        })
    }
}

/// Writes all pages into `directory`, which is created if necessary.
fn write(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut root = parser::definition().disable_help_subcommand(true);
    root.build();
    write_tree(&root, super::COMMANDS, directory)
}

fn write_tree(
    command: &clap::Command,
    entries: &'static [CommandEntry],
    directory: &Path,
) -> io::Result<()> {
    let man = Man::new(command.clone())
        .date(" ")
        .source(format!("Tandem {}", crate::version()))
        .manual("Tandem Manual");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    subcommands(command, entries, &mut page)?;
    man.render_options_section(&mut page)?;
    examples(command, &mut page)?;
    if command.get_name() != "tandem" {
        writeln!(page, ".SH \"SEE ALSO\"\n\\fBtandem\\fR(1)")?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    command.get_subcommands().try_for_each(|it| {
        let entry = CommandEntry::find(entries, it.get_name());
        write_tree(it, entry.map_or(&[], |it| it.subcommands), directory)
    })
}

fn subcommands(
    command: &clap::Command,
    entries: &[CommandEntry],
    page: &mut Vec<u8>,
) -> io::Result<()> {
    let entry = |page: &mut Vec<u8>, listed: &clap::Command| {
        let name = escaped(listed.get_display_name().unwrap_or(listed.get_name()));
        let aliases: String = listed.get_visible_aliases().map(|it| format!(", {it}")).collect();
        let summary = escaped(&listed.get_about().map(ToString::to_string).unwrap_or_default());
        writeln!(page, ".TP\n\\fB{name}\\fR(1){aliases}\n{summary}")
    };
    if command.has_subcommands() {
        writeln!(page, ".SH COMMANDS")?;
    }
    let sections = help::sections(entries);
    if sections.is_empty() {
        return command.get_subcommands().try_for_each(|it| entry(page, it));
    }
    for (heading, names) in sections {
        writeln!(page, ".SS \"{heading}\"")?;
        let mut listed = names.iter().filter_map(|name| command.find_subcommand(name));
        listed.try_for_each(|it| entry(page, it))?;
    }
    Ok(())
}

/// Each heading becomes a section, whose lines are not refilled.
fn examples(command: &clap::Command, page: &mut Vec<u8>) -> io::Result<()> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    for line in text.lines() {
        match line.strip_suffix(':').filter(|it| !it.starts_with(' ')) {
            Some(heading) => writeln!(page, ".SH \"{}\"\n.nf", heading.to_uppercase())?,
            None => writeln!(page, "\\&{}", escaped(line.trim_start()))?,
        }
    }
    writeln!(page, ".fi")
}

/// Escapes the characters that roff would interpret or replace, so that commands can be pasted.
fn escaped(text: &str) -> String {
    text.replace('\\', r"\e").replace('-', r"\-").replace('\'', r"\(aq").replace('`', r"\(ga")
}
