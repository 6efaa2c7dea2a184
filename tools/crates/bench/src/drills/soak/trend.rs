//! Decides whether a quantity still grows in the second half of a run.
//!
//! The run has six equal windows, and each window has one level. The level of a gauge is its 95th
//! percentile: that is the top of a sawtooth or the end of a process's life, but not a short spike.
//!
//! ```text
//!   window   1         2    3    4     5    6
//!            warm-up   baseline        ...  final
//! ```
//!
//! A quantity rises if its final level exceeds the highest level of the baseline by more than a
//! tolerance. A regression line would instead follow the phase of a sawtooth. The baseline covers
//! half of the run, so it includes the top of any sawtooth with a period up to that length.
//!
//! A buffer may still be filling, if it is within the tolerance of its limit at the end of the
//! baseline. Growth that merely slows down is not excused: a leak under a sawtooth can look alike.

pub const WINDOWS: usize = 6;

/// One level for each window.
pub type Levels = [f64; WINDOWS];

/// The growth that counts as noise: the larger of these two.
#[derive(Clone, Copy, Debug)]
pub struct Tolerance {
    /// A share of the baseline.
    pub relative: f64,
    pub absolute: f64,
}

pub fn is_rising(levels: Levels, tolerance: Tolerance) -> bool {
    let [_, second, third, fourth, _, last] = levels;
    let baseline = second.max(third).max(fourth);
    last - baseline > tolerance.absolute.max(tolerance.relative * baseline)
}

/// The level of a gauge in one window, or `None` without samples.
pub fn peak_level(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * 95 / 100).copied()
}

#[cfg(test)]
mod tests {
    //! Goal: leaks are reported, and sawtooth curves, restarts, spikes and filling buffers are not.
    //! Method: synthetic series of two hours in MiB, with noise, as functions of the minute.

    use tandem_local::throughput::SplitMix;

    use super::*;

    fn rises(curve: impl Fn(f64) -> f64) -> bool {
        let mut random = SplitMix(1);
        let levels = std::array::from_fn(|window| {
            let minutes = (0..120).map(|sample| (window * 120 + sample) as f64 / 6.0);
            let noisy = minutes.map(|minute| curve(minute) + random.below(400) as f64 / 100.0);
            peak_level(noisy.collect()).expect("samples")
        });
        is_rising(levels, Tolerance { relative: 0.1, absolute: 4.0 })
    }

    /// Curves from 50 to 150 with periods of 1 to 60 minutes, each in 20 phases.
    fn sawtooth_curves() -> impl Iterator<Item = impl Fn(f64) -> f64> {
        let shapes = (1..=60).flat_map(|period| (0..20).map(move |phase| (period, phase)));
        shapes.map(|(period, phase)| {
            move |minute: f64| {
                50.0 + 100.0 * (minute / f64::from(period) + f64::from(phase) / 20.0).fract()
            }
        })
    }

    fn filling(minute: f64, time_constant: f64) -> f64 {
        1.0 - (-minute / time_constant).exp()
    }

    #[test]
    fn a_sawtooth_is_level_in_every_phase() {
        for (index, curve) in sawtooth_curves().enumerate() {
            assert!(!rises(curve), "curve {index}");
        }
    }

    #[test]
    fn a_leak_under_a_sawtooth_rises() {
        // A period of up to one window puts a top into the final window.
        for (index, curve) in sawtooth_curves().take(20 * 20).enumerate() {
            assert!(rises(|minute| curve(minute) + minute), "curve {index}");
        }
    }

    #[test]
    fn restarts_hide_neither_a_level_nor_a_leak_on_disk() {
        let life = |minute: f64| 20.0 + 180.0 * filling((minute + 5.0) % 20.0, 8.0);
        assert!(!rises(life));
        assert!(rises(|minute| life(minute) + minute));
    }

    #[test]
    fn a_spike_neither_causes_nor_hides_a_trend() {
        let spike = |minute: f64, at: f64| if (minute - at).abs() < 0.3 { 500.0 } else { 0.0 };
        assert!(!rises(|minute| 100.0 + spike(minute, 110.0)));
        assert!(rises(|minute| 100.0 + minute + spike(minute, 70.0)));
        let warm_up = |minute: f64| if minute < 15.0 { 500.0 } else { 100.0 + minute };
        assert!(rises(warm_up));
    }

    #[test]
    fn a_bounded_buffer_does_not_rise() {
        for full_at in [10.0, 60.0, 85.0] {
            assert!(!rises(|minute| 3.0 * minute.min(full_at)), "{full_at}");
        }
        for time_constant in [5.0, 20.0, 35.0] {
            assert!(!rises(|minute| 300.0 * filling(minute, time_constant)));
        }
    }

    #[test]
    fn unbounded_growth_rises() {
        let leaks: [fn(f64) -> f64; 6] = [
            |minute| 30.0 + 0.15 * minute,
            |minute| 200.0 * filling(minute, 10.0) + 0.7 * minute,
            |minute| 20.0 * minute.sqrt(),
            |minute| 100.0 + 2.0 * (minute - 100.0).max(0.0),
            // Tables that double, for the last time in window 5 and in window 6.
            |minute| 30.0 + 45.0 * (minute / 45.0).log2().floor().exp2(),
            |minute| 30.0 + 55.0 * (minute / 55.0).log2().floor().exp2(),
        ];
        for (index, leak) in leaks.into_iter().enumerate() {
            assert!(rises(leak), "leak {index}");
        }
    }

    #[test]
    fn a_window_without_samples_has_no_level() {
        assert_eq!(peak_level(Vec::new()), None);
    }
}
