//! Checks that the mount behaves like an ordinary directory. The same random operations run on
//! both, in processes of several users, and every result and errno must match.
//!
//! `op` defines the operations, `actor` executes one in a user's process, `generate` creates random
//! sequences, `side` manages the processes of one directory, and `shrink` minimises a failing
//! sequence.

pub mod actor;
mod generate;
mod op;
mod shrink;
mod side;

#[cfg(test)]
mod controls;

pub use generate::generate_ops;
pub use op::{Op, Reply};
pub use side::{Launch, Side, USERS, User};

/// The first operation whose results differ.
#[derive(Debug)]
pub struct Divergence {
    /// The index of the operation in the sequence.
    pub index: usize,
    /// The result from each directory.
    pub replies: [Reply; 2],
}

/// Runs `ops` on two fresh directories side by side.
pub fn find_divergence(ops: &[(usize, Op)], mut sides: [Side; 2]) -> Option<Divergence> {
    for (index, (user, op)) in ops.iter().enumerate() {
        let [first, second] = &mut sides;
        let replies = [first.execute_op(*user, op), second.execute_op(*user, op)];
        if replies[0] != replies[1] {
            return Some(Divergence { index, replies });
        }
    }
    None
}

/// Runs `ops` on new directories created by `fresh`, and panics with a minimised sequence if the
/// results differ.
pub fn assert_equivalent(ops: &[(usize, Op)], fresh: impl FnMut() -> [Side; 2]) {
    if let Some(text) = describe_divergence(ops, fresh) {
        panic!("{text}");
    }
}

/// Like [`assert_equivalent`], but returns the minimised sequence as text, or `None` if the results
/// match.
pub fn describe_divergence(
    ops: &[(usize, Op)],
    mut fresh: impl FnMut() -> [Side; 2],
) -> Option<String> {
    let divergence = find_divergence(ops, fresh())?;
    let ops = shrink::shrink_failing_sequence(&ops[..=divergence.index], |ops| {
        find_divergence(ops, fresh()).is_some_and(|d| d.index + 1 == ops.len())
    });
    let replies = find_divergence(&ops, fresh()).map_or(divergence.replies, |d| d.replies);
    let lines: Vec<_> = ops
        .iter()
        .map(|(user, op)| format!("  as {}: {op:?}", USERS[*user].uid))
        .collect();
    Some(format!(
        "the last operation of\n{}\nreturned\n  {:?}\n  {:?}",
        lines.join("\n"),
        replies[0],
        replies[1]
    ))
}
