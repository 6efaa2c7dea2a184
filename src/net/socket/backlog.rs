//! The backlog: whether packets wait that this thread has not read yet.
//!
//! A busy thread reads a part of the waiting packets and then answers them. The unread ones would
//! add data to send on the same connections, so a write waits a few turns for them. Each packet
//! sent then carries more, and packets are what a busy thread spends its time on. A thread that has
//! read everything sends at once.

use std::cell::Cell;

/// The most turns that a write waits. With more turns, no more data joins it.
const TURNS_MAX: usize = 4;

thread_local! {
    static UNREAD: Cell<bool> = const { Cell::new(false) };
    static DEEP: Cell<bool> = const { Cell::new(false) };
}

/// Notes whether a socket of this thread had packets when it was last read.
pub(crate) fn note(unread: bool) {
    UNREAD.set(unread);
}

/// Notes whether a socket of this thread had more packets than one read takes.
pub(crate) fn note_deep(deep: bool) {
    DEEP.set(deep);
}

pub(crate) fn is_deep() -> bool {
    DEEP.get()
}

/// Gives other tasks a few turns to read what waits.
pub(crate) async fn gather() {
    for _ in 0..TURNS_MAX {
        if !UNREAD.get() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a thread with a backlog waits for more data to send, a thread without one does not,
    //! and no write waits for ever.
    //! Method: a task counts its turns beside one that gathers.

    use std::rc::Rc;

    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// The number of turns that another task has meanwhile. Everything is read from turn `read_at`
    /// on.
    async fn turns(read_at: usize) -> usize {
        let turns = Rc::new(Cell::new(0));
        let counted = turns.clone();
        let count = async move {
            let count = spawn_local(async move {
                loop {
                    note(counted.get() < read_at);
                    counted.set(counted.get() + 1);
                    tokio::task::yield_now().await;
                }
            });
            tokio::task::yield_now().await;
            let before = turns.get();
            gather().await;
            count.abort();
            turns.get() - before
        };
        LocalSet::new().run_until(count).await
    }

    #[tokio::test]
    async fn a_write_waits_only_for_a_backlog_and_only_a_few_turns() {
        assert_eq!(turns(0).await, 0, "all is read");
        assert_eq!(turns(3).await, 3, "until all is read");
        assert_eq!(turns(usize::MAX).await, TURNS_MAX);
        note(false);
    }
}
