//! Short-lived threads for the work of loading a model.

use std::num::NonZero;
use std::thread;

use parking_lot::Mutex;

/// With more threads, reading the file takes most of the time.
const MAX_THREADS: usize = 8;

/// Runs `work` for the items in their order on several threads, until one fails. The calling thread takes part, and calls
/// `after_own` after each of its items. Returns the error of the first item that failed.
pub(crate) fn try_for_each<T: Send, E: Send>(
    items: impl ExactSizeIterator<Item = T> + Send,
    work: impl Fn(T) -> Result<(), E> + Sync,
    after_own: &mut dyn FnMut(),
) -> Result<(), E> {
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS).min(items.len());
    let items = Mutex::new(items.enumerate());
    let errors = Mutex::new(Vec::new());
    let next = || {
        let has_failed = !errors.lock().is_empty();
        if has_failed { None } else { items.lock().next() }
    };

    let run = |after: &mut dyn FnMut()| {
        while let Some((index, item)) = next() {
            if let Err(error) = work(item) {
                errors.lock().push((index, error));
            }
            after();
        }
    };

    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot be started, the others do its share.
            drop(thread::Builder::new().name("loader".to_owned()).spawn_scoped(scope, || run(&mut || {})));
        }
        run(after_own);
    });

    errors.into_inner().into_iter().min_by_key(|(index, _)| *index).map_or(Ok(()), |(_, error)| Err(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_is_done_once_or_the_first_error_is_returned() {
        let mut counts = vec![0; 1000];
        let count = |count: &mut u32| {
            *count += 1;
            Ok::<(), ()>(())
        };
        assert_eq!((try_for_each(counts.iter_mut(), count, &mut || {}), counts), (Ok(()), vec![1; 1000]));

        let fail = |item| if item < 500 { Ok(()) } else { Err(item) };
        assert_eq!(try_for_each(0..1000, fail, &mut || {}), Err(500));
    }
}
