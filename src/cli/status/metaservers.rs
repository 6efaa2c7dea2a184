//! The section of the status about the active and standby metaservers.

use tandem_protocol::message::{MetaserverState, MetaserverStatus, Overview};
use tandem_server::status::is_witness;

/// Empty if there are no entries.
pub fn table(overview: &Overview) -> String {
    let metaservers = tandem_server::status::metaservers(overview);
    if metaservers.is_empty() {
        return String::new();
    }
    let majority = overview.majority.as_ref();
    let line = |it: &MetaserverStatus| {
        let process = it.process.map_or("-".to_owned(), |it| it.to_string());
        let address = it.address.as_deref().unwrap_or("not in cluster.toml");
        let advice = match it.state {
            MetaserverState::Standby if is_witness(overview, it) => "  (witness)",
            MetaserverState::Active if majority.is_some_and(|all| all.voters.is_empty()) => {
                "  (its state has not moved to the majority store yet; see its log)"
            }
            MetaserverState::Active | MetaserverState::Standby => "",
            MetaserverState::Missing if majority.is_some() => "  (unreachable, or not up to date)",
            MetaserverState::Missing => "  (not registered in etcd)",
            MetaserverState::Unknown => "  (the active metaserver cannot read etcd)",
        };
        format!("{:<10}  {:<7}  {process:>7}  {address}{advice}\n", it.id, it.state.name())
    };
    let lines: String = metaservers.iter().map(line).collect();
    format!("\nmetaserver  state    process  address\n{lines}")
}
