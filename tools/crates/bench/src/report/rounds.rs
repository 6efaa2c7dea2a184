//! Measures several systems in interleaved rounds, so that background noise affects all alike.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::cpu::CpuUsage;

/// One measurement of one system.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub per_second: f64,
    /// CPU time per operation of all server-side processes.
    pub server_cpu_us: f64,
    /// CPU time per operation of the load generator.
    pub client_cpu_us: f64,
    /// The latencies; none if another program generated the load.
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
}

impl Sample {
    /// A sample without latencies, in which `operations` operations used `cpu`.
    pub fn new(per_second: f64, operations: f64, cpu: CpuUsage) -> Result<Sample> {
        ensure!(operations > 0.0, "no operation completed during the measurement");
        let each = |time: Duration| time.as_secs_f64() * 1e6 / operations;
        let (server_cpu_us, client_cpu_us) = (each(cpu.servers), each(cpu.client));
        Ok(Sample { per_second, server_cpu_us, client_cpu_us, p50_us: None, p99_us: None })
    }
}

/// Calls `measure` with the index of each system and the round. Returns each system's results.
pub fn interleave<T>(
    systems: usize,
    rounds: u16,
    mut measure: impl FnMut(usize, u16) -> Result<T>,
) -> Result<Vec<Vec<T>>> {
    let mut results: Vec<Vec<T>> = (0..systems).map(|_| Vec::new()).collect();
    for round in 0..rounds {
        // A system can leave background work behind, such as a checkpoint. Reversing the order in
        // every other round changes which system that work delays.
        for turn in 0..systems {
            let system = if round % 2 == 0 { turn } else { systems - 1 - turn };
            results[system].push(measure(system, round)?);
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    //! Goal: every round measures every system, and CPU time is divided by the operations.
    //! Method: measurements that return their position in the run, and round numbers.

    use super::*;

    #[test]
    fn rounds_alternate_their_order() {
        let mut position = 0;
        let results = interleave(3, 2, |_, _| {
            position += 1;
            Ok(position)
        });
        assert_eq!(results.expect("nothing fails"), [[1, 6], [2, 5], [3, 4]]);
    }

    #[test]
    fn cpu_time_is_per_operation() {
        let second = Duration::from_secs(1);
        let cpu = CpuUsage { servers: 3 * second, client: second, elapsed: 2 * second };
        let sample = Sample::new(250_000.0, 500_000.0, cpu).expect("operations");
        assert_eq!((sample.server_cpu_us, sample.client_cpu_us), (6.0, 2.0));
        Sample::new(0.0, 0.0, cpu).expect_err("no operations");
    }
}
