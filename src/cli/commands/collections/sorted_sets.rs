//! `tandem zsets`: reads and changes a sorted set.

use std::ffi::OsString;

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::sorted_set::{
    MemberRange, ScoreCondition, ScoredMember, SortedSetOperation,
};

use super::{all_bytes, task};
use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Read and change a sorted set.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: SortedSetSubcommand,
}

const EXAMPLES: &str = "\
Examples:
  tandem zsets add demo/scores 12.5 ann
  tandem zsets get demo/scores";

#[derive(Debug, clap::Subcommand)]
enum SortedSetSubcommand {
    /// Print members and scores in ascending order.
    Get {
        /// Key of the sorted set.
        key: OsString,
        /// First rank. A negative rank counts from the end.
        #[arg(default_value_t = 0)]
        start: i64,
        /// Last rank, which is included.
        #[arg(default_value_t = -1)]
        stop: i64,
    },
    /// Print a member's score.
    Score {
        /// Key of the sorted set.
        key: OsString,
        /// Member to read.
        member: OsString,
    },
    /// Add a member or change its score. Prints 1 if it is new.
    Add {
        /// Key of the sorted set.
        key: OsString,
        /// Score, such as 1.5 or -inf.
        score: OsString,
        /// Member to add.
        member: OsString,
    },
    /// Remove members, and print how many existed.
    Remove {
        /// Key of the sorted set.
        key: OsString,
        /// Members to remove.
        #[arg(required = true, value_name = "MEMBER")]
        members: Vec<OsString>,
    },
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = super::SYNTAX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let (key, operation) = match self.command {
            SortedSetSubcommand::Get { key, start, stop } => {
                let range = MemberRange::Rank { start, stop };
                let limit = u64::MAX;
                (key, SortedSetOperation::Range { range, is_reversed: false, offset: 0, limit })
            }
            SortedSetSubcommand::Score { key, member } => {
                (key, SortedSetOperation::Scores(vec![values::bytes("the member", member)?]))
            }
            SortedSetSubcommand::Add { key, score, member } => {
                let score = score.to_str().and_then(|it| it.parse::<f64>().ok());
                let score = score.filter(|it| !it.is_nan()).ok_or("the score is not a number")?;
                let members =
                    vec![ScoredMember { member: values::bytes("the member", member)?, score }];
                (key, SortedSetOperation::Add { members, condition: ScoreCondition::default() })
            }
            SortedSetSubcommand::Remove { key, members } => {
                (key, SortedSetOperation::Remove(all_bytes("a member", members)?))
            }
        };
        task(key, Operation::SortedSet(operation))
    }
}
