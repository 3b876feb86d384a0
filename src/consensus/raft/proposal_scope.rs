//! Lets a task put many proposals into one log entry of each group. A batcher starts on the first proposal that it is
//! woken for, on another thread, while the task still makes the next ones. Within a scope, that wake-up waits for the
//! scope's end.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

thread_local! {
    /// The batchers to wake at the end of this thread's scope. `None` outside a scope.
    static DEFERRED: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// Runs `work`, which polls calls. Idle batchers take their proposals when it has returned.
pub(crate) fn propose_together<T>(work: impl FnOnce() -> T) -> T {
    let _scope = Scope { outer: DEFERRED.replace(Some(Vec::new())) };
    work()
}

/// Awaits a future whose wake-ups from within a scope wait for the end of that scope.
pub(super) async fn after_scope<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    std::future::poll_fn(|context| {
        let waker = Waker::from(Arc::new(DeferringWaker(context.waker().clone())));
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

/// Ends a scope when it is dropped, so that a panic loses no wake-up.
struct Scope {
    outer: Option<Vec<Waker>>,
}

impl Drop for Scope {
    fn drop(&mut self) {
        DEFERRED.replace(self.outer.take()).into_iter().flatten().for_each(Waker::wake);
    }
}

struct DeferringWaker(Waker);

impl Wake for DeferringWaker {
    fn wake(self: Arc<Self>) {
        let defer = |scope: &RefCell<Option<Vec<_>>>| scope.borrow_mut().as_mut().map(|all| all.push(self.0.clone()));
        if DEFERRED.try_with(defer) != Ok(Some(())) {
            self.0.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_batcher_is_woken_at_the_end_of_the_scope() {
        let woken = Arc::new(Flag(false.into()));
        let (proposal, queue) = tokio::sync::oneshot::channel();
        let mut batcher = pin!(after_scope(queue));
        assert!(batcher.as_mut().poll(&mut Context::from_waker(&Arc::clone(&woken).into())).is_pending());
        propose_together(|| {
            proposal.send(()).unwrap();
            assert!(!woken.0.load(Ordering::Relaxed));
        });
        assert!(woken.0.load(Ordering::Relaxed));
    }
}
