//! The figures of one measurement.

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

#[cfg(test)]
mod tests {
    //! Goal: CPU time is divided by the operations.
    //! Method: round numbers.

    use super::*;

    #[test]
    fn cpu_time_is_per_operation() {
        let second = Duration::from_secs(1);
        let cpu = CpuUsage { servers: 3 * second, client: second, elapsed: 2 * second };
        let sample = Sample::new(250_000.0, 500_000.0, cpu).expect("operations");
        assert_eq!((sample.server_cpu_us, sample.client_cpu_us), (6.0, 2.0));
        Sample::new(0.0, 0.0, cpu).expect_err("no operations");
    }
}
