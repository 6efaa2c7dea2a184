//! Random draws in which every item occurs once per round, so that a short run has them all.

use tandem_sim::rng::Rng;

/// Samples without replacement, and starts over when all items have been drawn.
pub struct ShuffleBag<T> {
    items: Vec<T>,
    remaining: Vec<T>,
}

impl<T: Copy> ShuffleBag<T> {
    pub fn new(items: &[T]) -> ShuffleBag<T> {
        ShuffleBag { items: items.to_vec(), remaining: Vec::new() }
    }

    pub fn draw(&mut self, rng: &mut Rng) -> T {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.items);
        }
        self.remaining.swap_remove(rng.below(self.remaining.len() as u64) as usize)
    }
}
