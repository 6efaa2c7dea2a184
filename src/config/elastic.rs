//! `[elastic]`: load-based rebalancing and automatic scaling.

use std::time::Duration;

use tandem_protocol::settings::{ElasticSettings, Scaling};
use toml::Spanned;

use super::error::ConfigError;
use super::schema::ELASTIC;
use super::section::TomlSection;

const LOAD_MAX: u64 = 1_000_000_000;
const HOLD_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Parses the section, or returns the defaults if it is absent.
pub(super) fn elastic(
    root: &TomlSection<'_>,
    is_everywhere: bool,
) -> Result<ElasticSettings, ConfigError> {
    let default = ElasticSettings::default();
    let Some((table, span)) = root.table("elastic")? else { return Ok(default) };
    let section = TomlSection::new(root.source, "elastic", ELASTIC, table, span)?;
    let is_automatic = section.choice("balance", [("auto", true), ("manual", false)])?;
    let scaling = scaling(&section)?;
    if scaling.is_some() && is_everywhere {
        let problem =
            "automatic scaling needs spare servers, but replicas = \"all\" uses every server";
        let remedy = "set `replicas` to a number, or remove the scaling settings";
        return Err(section.error_at("high", problem, remedy));
    }
    Ok(ElasticSettings {
        is_automatic: is_automatic.unwrap_or(default.is_automatic),
        scaling,
        hold: section.duration_within("hold", HOLD_MAX)?.map_or(default.hold, Spanned::into_inner),
        is_dry: section.flag("dry_run")?.unwrap_or(false),
    })
}

fn scaling(section: &TomlSection<'_>) -> Result<Option<Scaling>, ConfigError> {
    let number = |key, min, max| -> Result<Option<u64>, ConfigError> {
        Ok(section.number(key, min, max)?.map(Spanned::into_inner))
    };
    let (high, low) = (number("high", 1, LOAD_MAX)?, number("low", 0, LOAD_MAX)?);
    let min = number("min", 1, u16::MAX.into())?;
    let max = number("max", min.unwrap_or(1), u16::MAX.into())?;
    if [high, low, min, max] == [None; 4] {
        return Ok(None);
    }
    let high = section.required("high", high)?;
    let low = low.unwrap_or(high / 3);
    if low > high / 2 {
        let problem = "too close to `high`, so the cluster would repeatedly scale up and down";
        let remedy = format!("set it to at most {}", high / 2);
        return Err(section.error_at("low", problem, remedy));
    }
    let (min, max) = (min.map_or(1, |it| it as u16), max.map_or(u16::MAX, |it| it as u16));
    Ok(Some(Scaling { min, max, low, high }))
}

#[cfg(test)]
mod tests {
    //! Goal: omitted keys get their defaults, and errors are specific.
    //! Method: the shipped file with an added section.

    use super::*;
    use crate::ClusterConfig;

    fn parse(lines: &str) -> Result<ElasticSettings, String> {
        let text = format!("{}\n[elastic]\n{lines}", include_str!("../../cluster.toml"));
        let config = ClusterConfig::parse(&text, "cluster.toml");
        config.map(|it| it.elastic()).map_err(|error| error.to_string())
    }

    #[test]
    fn setting_high_enables_scaling() {
        assert_eq!(parse("balance = \"Auto\""), Ok(ElasticSettings::default()));
        let scaling = Scaling { min: 1, max: u16::MAX, low: 300, high: 900 };
        assert_eq!(parse("high = 900").map(|it| it.scaling), Ok(Some(scaling)));
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (lines, expected) in [
            ("balance = \"off\"", "\"manual\""),
            ("min = 3", "high"),
            ("high = 900\nlow = 500", "at most 450"),
            ("high = 900\nmin = 4\nmax = 3", "from 4"),
        ] {
            let error = parse(lines).expect_err("the file is invalid");
            assert!(error.contains(expected), "{lines}: {error}");
        }
    }
}
