//! The size limit of a batch, which adapts to what the cluster accepts (rule 69).
//!
//! The limit halves after a timeout or a refusal, and grows by an eighth with each commit. A batch
//! has at least one item, whatever its size.

use std::ops::Add;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct BatchSize {
    pub commands: usize,
    pub bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct BatchLimit(BatchSize);

impl BatchSize {
    /// A quarter of the limits of a request.
    pub const MAX: BatchSize = BatchSize { commands: 4_096, bytes: 1 << 20 };

    /// The lowest limit. Fewer bytes would not make a batch faster.
    const MIN: BatchSize = BatchSize { commands: 1, bytes: 4 << 10 };

    pub fn of_command(bytes: usize) -> BatchSize {
        BatchSize { commands: 1, bytes }
    }
}

impl Add for BatchSize {
    type Output = BatchSize;

    fn add(self, other: BatchSize) -> BatchSize {
        BatchSize { commands: self.commands + other.commands, bytes: self.bytes + other.bytes }
    }
}

impl Default for BatchLimit {
    fn default() -> BatchLimit {
        BatchLimit(BatchSize::MAX)
    }
}

impl BatchLimit {
    /// The number of leading items that form the next batch, and their total size.
    pub fn select(self, items: impl IntoIterator<Item = BatchSize>) -> (usize, BatchSize) {
        let mut count = 0;
        let mut total = BatchSize::default();
        for item in items {
            let next = total + item;
            if count > 0 && (next.commands > self.0.commands || next.bytes > self.0.bytes) {
                break;
            }
            count += 1;
            total = next;
        }
        (count, total)
    }

    pub fn grow(&mut self) {
        let BatchSize { commands, bytes } = self.0;
        self.set(self.0 + BatchSize { commands: commands / 8 + 1, bytes: bytes / 8 });
    }

    /// Makes the next batch at most half as large as the one that has `failed`.
    pub fn halve(&mut self, failed: BatchSize) {
        self.set(BatchSize { commands: failed.commands / 2, bytes: failed.bytes / 2 });
    }

    pub fn stop_after(&mut self, commands: usize) {
        self.set(BatchSize { commands, ..self.0 });
    }

    fn set(&mut self, BatchSize { commands, bytes }: BatchSize) {
        self.0 = BatchSize {
            commands: commands.clamp(BatchSize::MIN.commands, BatchSize::MAX.commands),
            bytes: bytes.clamp(BatchSize::MIN.bytes, BatchSize::MAX.bytes),
        };
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each failure shortens the next batch, down to one item, and commits restore the limit.
    //! Method: a few large items before many small ones, whose bytes a count would not limit.

    use super::*;

    #[test]
    fn failures_shorten_a_batch_and_commits_restore_it() {
        let large = std::iter::repeat_n(BatchSize::of_command(200_000), 4);
        let items = large.chain(std::iter::repeat_n(BatchSize::of_command(10), 5_000));
        let mut limit = BatchLimit::default();
        let mut counts = Vec::new();
        for _ in 0..4 {
            let (count, size) = limit.select(items.clone());
            counts.push(count);
            limit.halve(size);
        }
        assert_eq!(counts, [4_096, 2, 1, 1]);
        (0..70).for_each(|_| limit.grow());
        assert_eq!(limit.0, BatchSize::MAX);
    }
}
