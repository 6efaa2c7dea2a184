//! Tracks the memory growth of the attacked processes.

use anyhow::Result;
use tandem_local::{Process, resident};

use crate::harness::Report;

/// The resident set size of each process: at the start, and the peak.
pub struct MemoryGrowth {
    processes: Vec<(Process, u64, u64)>,
}

impl MemoryGrowth {
    /// Takes the initial sample.
    ///
    /// # Errors
    /// A process has exited.
    pub fn start(processes: &[Process]) -> Result<MemoryGrowth> {
        let sample = |it: &Process| bytes_of(it).map(|bytes| (*it, bytes, bytes));
        Ok(MemoryGrowth { processes: processes.iter().map(sample).collect::<Result<_>>()? })
    }

    /// Samples all processes again.
    ///
    /// # Errors
    /// A process has exited.
    pub fn sample(&mut self) -> Result<()> {
        for (process, _, peak) in &mut self.processes {
            *peak = (*peak).max(bytes_of(process)?);
        }
        Ok(())
    }

    /// Reports each process's growth, which must be less than `growth_max` bytes.
    ///
    /// # Errors
    /// A process has exited.
    pub fn add_to(&self, report: &mut Report, growth_max: u64) -> Result<()> {
        for (process, start, peak) in &self.processes {
            let end = bytes_of(process)?;
            let growth = end.max(*peak).saturating_sub(*start);
            let name = format!("{:?}", process.role);
            report.metric(
                &format!("memory of {name}"),
                format!("{} KiB, peak {}, final {}", start >> 10, peak >> 10, end >> 10),
            );
            let message = format!("{name} grew by {} KiB", growth >> 10);
            report.check(growth < growth_max, message);
        }
        Ok(())
    }
}

fn bytes_of(process: &Process) -> Result<u64> {
    resident(&[process.pid.unsigned_abs()])
}
