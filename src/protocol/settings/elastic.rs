//! The `[elastic]` settings: automatic rebalancing and scaling (rule 26).

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// The section `[elastic]`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ElasticSettings {
    /// Replicas and load are rebalanced automatically.
    pub is_automatic: bool,
    /// `None` disables autoscaling, and all servers hold key sets.
    pub scaling: Option<Scaling>,
    /// How long a load must persist before it triggers a decision.
    pub hold: Span,
    /// Decisions are reported but not executed.
    pub is_dry: bool,
}

/// The bounds on the number of active servers, and the mean loads that trigger scaling.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Scaling {
    pub min: u16,
    pub max: u16,
    pub low: u64,
    /// At least twice `low`, so that scaling does not oscillate.
    pub high: u64,
}

impl Default for ElasticSettings {
    fn default() -> ElasticSettings {
        let hold = Span::from_millis(120_000);
        ElasticSettings { is_automatic: true, scaling: None, hold, is_dry: false }
    }
}
