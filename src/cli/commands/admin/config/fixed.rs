//! The settings of a configuration file that cannot change after the cluster was created.

use std::path::Path;

use tandem_client::block_on;
use tandem_config::ClusterConfig;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::status;

/// A sentence for each fixed setting in which the file differs from the cluster. The output of
/// `config show --toml` has no such settings.
pub fn differences(context: &CommandContext, path: &Path) -> Result<Vec<String>, CommandError> {
    let Ok(file) = ClusterConfig::load(path) else { return Ok(Vec::new()) };
    let overview = block_on(status::fetch(context, context.timeout))?;
    let mut differences = Vec::new();
    let mut compare = |name: &str, in_file: String, in_cluster: String| {
        if in_file != in_cluster {
            differences.push(format!(
                "{name} is {in_file} in the file, but {in_cluster} in the cluster, and cannot be \
                 changed"
            ));
        }
    };
    compare("key_sets", file.key_sets().to_string(), overview.status.sets.len().to_string());
    let has_tags = overview.status.cluster.has_tags();
    compare("hash_tags", file.hash_tags().to_string(), has_tags.to_string());
    for server in overview.server_details.iter().filter(|it| !it.workers.is_empty()) {
        let Some(listed) = file.server(server.id) else { continue };
        let name = format!("the number of workers of server {}", server.id.0);
        compare(&name, listed.workers.len().to_string(), server.workers.len().to_string());
    }
    Ok(differences)
}
