//! Shrinks a failing sequence by removing the operations that the failure does not need.

/// The maximum number of attempts. Each runs a sequence on new directories.
const MAX_ATTEMPTS: usize = 150;

/// Returns a short subsequence of `ops` that still fails. The last operation is always kept.
pub fn shrink_failing_sequence<T: Clone>(ops: &[T], mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut ops = ops.to_vec();
    let mut attempts = MAX_ATTEMPTS;
    let mut chunk = ops.len() / 2;
    while chunk > 0 {
        let mut start = 0;
        while start + chunk < ops.len() {
            if attempts == 0 {
                return ops;
            }
            attempts -= 1;
            let shorter: Vec<_> = ops[..start]
                .iter()
                .chain(&ops[start + chunk..])
                .cloned()
                .collect();
            if fails(&shorter) {
                ops = shorter;
            } else {
                start += chunk;
            }
        }
        chunk /= 2;
    }
    ops
}

#[test]
fn shrinking_removes_irrelevant_operations() {
    let ops: Vec<u32> = (0..100).collect();
    let short = shrink_failing_sequence(&ops, |ops| {
        ops.contains(&17) && ops.contains(&60) && ops.last() == Some(&99)
    });
    assert_eq!(short, [17, 60, 99]);
}
