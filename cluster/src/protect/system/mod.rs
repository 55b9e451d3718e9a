//! Plans the move of a whole server into a system (`understudy protect --system`).
//!
//! Everything moves, except for what [`units`] and [`files`] know to be the node's own. Only
//! [`survey`] performs I/O.

mod files;
pub mod plan;
mod scripts;
pub mod survey;
#[cfg(test)]
mod tests;
mod units;

pub use units::strip_unit_type;
