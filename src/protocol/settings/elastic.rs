//! The `[elastic]` settings: automatic rebalancing and scaling (rule 26).

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// The section `[elastic]`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Elastic {
    /// Shares and load are evened out without a command.
    pub is_automatic: bool,
    /// None = all servers hold key sets.
    pub scaling: Option<Scaling>,
    /// How long a load has to last before it leads to a decision.
    pub hold: Span,
    /// Decisions are told, and not carried out.
    pub is_dry: bool,
}

/// How many servers hold key sets, and the mean loads beyond which that number changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Scaling {
    pub min: u16,
    pub max: u16,
    pub low: u64,
    /// At least twice `low`, so that no step makes the opposite one necessary.
    pub high: u64,
}

impl Default for Elastic {
    fn default() -> Elastic {
        let hold = Span::from_millis(120_000);
        Elastic { is_automatic: true, scaling: None, hold, is_dry: false }
    }
}
