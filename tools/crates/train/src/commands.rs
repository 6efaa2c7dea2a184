//! The bulk commands of the command line. The import stores the keys that the other loads read.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::process::Stdio;

use anyhow::{Context, Result};
use tandem_local::{command, throughput};

use crate::cluster::TrainedCluster;
use crate::{KEYS, VALUE_BYTES};

pub fn run(cluster: &TrainedCluster) -> Result<()> {
    let path = cluster.testbed.cluster.directory().join("keys.tsv");
    let mut file = BufWriter::new(File::create(&path).context("creating the input")?);
    for number in 0..KEYS {
        file.write_all(&throughput::key(number))?;
        writeln!(file, "\t{number:v>VALUE_BYTES$}")?;
    }
    file.flush()?;
    let path = path.to_str().context("the directory's name is not UTF-8")?;
    for arguments in [&["import", path][..], &["count"], &["count", "key-"], &["export", "key-"]] {
        command::run(cluster.command("cli").args(arguments).stdout(Stdio::null()))?;
    }
    Ok(())
}
