//! `cluster.toml`: any text gives a valid configuration, or one helpful error.

use tandem_config::{ClusterConfig, ConfigError};

/// Parses a complete file.
pub fn parse(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match ClusterConfig::parse(text, "cluster.toml") {
        Ok(config) => check(&config),
        Err(ConfigError::Unreadable { .. }) => panic!("nothing was read"),
        Err(error @ ConfigError::Wrong { .. }) => {
            let message = error.to_string();
            let ConfigError::Wrong { line, column, problem, remedy, .. } = error else { return };
            let lines = text.split('\n').count();
            assert!((1..=lines).contains(&line), "line {line} of {lines}: {message}");
            assert!(column >= 1, "{message}");
            assert!(!problem.is_empty() && !remedy.is_empty(), "{message}");
            assert!(message.starts_with("cluster.toml:"), "{message}");
        }
    }
}

/// Checks the invariants that every user of a configuration relies on.
fn check(config: &ClusterConfig) {
    assert!(config.key_sets() >= 1 && config.replicas() >= 1);
    assert!(config.min_write_copies() <= config.replicas());
    for server in config.servers() {
        assert!(!server.workers.is_empty() && server.workers.len() == server.advertise.len());
        assert_eq!(config.server(server.id).map(|it| it.id), Some(server.id), "two of one number");
    }
    let identities = config.identities();
    for identity in &identities {
        assert_eq!(identity.to_string().parse().as_ref(), Ok(identity));
        let _ = config.credential_files(identity);
    }
    let _ = (config.timing(), config.limits(), config.ca_file());
}
