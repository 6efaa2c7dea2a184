//! Why a process of this version exits instead of joining a running cluster (rule 35).

use tandem_protocol::row::FormatVersion;

/// `process` is "server" or "metaserver". `format` is that of the cluster, or `None` if its
/// processes are older than version 0.2.0.
pub fn older_cluster_message(process: &str, format: Option<FormatVersion>) -> String {
    let (cause, step) = match format {
        Some(format) => (
            format!("it is at format {format}"),
            "run `tandem admin finalize-format` before the upgrade",
        ),
        None => ("it runs a version before 0.2.0".to_owned(), "upgrade the cluster to 0.2.0 first"),
    };
    format!(
        "this {process} cannot join the running cluster, because {cause}. No data was changed. \
         Start the previous version of this {process} again, and {step}. Or stop the whole \
         cluster, and start all of its processes with this version"
    )
}
