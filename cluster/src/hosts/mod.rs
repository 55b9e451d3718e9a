//! Compares the hosts of a module, and makes one like the other.
//!
//! The hosts count as equal except for what [`places`] knows to be a node's own, because a list of
//! the things that an application needs is never complete. The results affect only the status.
//!
//! [`scan`] reads a host, [`align`] changes one, and [`store`] keeps the records. The other modules
//! perform no I/O.

mod added_lines;
pub mod align;
pub mod compare;
pub mod conditions;
pub mod ledger;
pub mod limits;
pub mod places;
pub mod relevance;
pub mod scan;
pub mod store;
pub mod system_users;
#[cfg(test)]
pub(crate) mod tests;
