//! Concurrent disk operations on the directories of a replica.

/// Calls `operation` for all `items` concurrently and returns the results in order, so that the
/// whole takes as long as the slowest disk. The first item uses the calling thread, as does any
/// item for which no thread can be started.
pub(crate) fn map_in_parallel<T: Sync, R: Send>(
    items: &[T],
    operation: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let Some((first, others)) = items.split_first() else {
        return Vec::new();
    };
    let operation = &operation;
    std::thread::scope(|scope| {
        let spawn = |item| {
            let thread = std::thread::Builder::new().name("disk".into());
            thread.spawn_scoped(scope, move || operation(item))
        };
        let threads: Vec<_> = others.iter().map(spawn).collect();
        let mut results = vec![operation(first)];
        for (thread, item) in threads.into_iter().zip(others) {
            results.push(match thread {
                Ok(thread) => {
                    (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                }
                Err(_) => operation(item),
            });
        }
        results
    })
}
