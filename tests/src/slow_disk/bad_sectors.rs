//! The bad sectors of a simulated disk. A request that includes one fails as a whole, although a
//! failed write still stores its other sectors.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The size of a sector in bytes. The loop device aligns all requests to it.
pub const SECTOR: u64 = 512;

/// The way in which a sector fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Defect {
    /// Reads fail until the sector is written, like those of a pending sector.
    Curable,
    /// Reads always fail, although writes succeed.
    Unreadable,
    /// Reads and writes fail.
    Dead,
    /// Writes fail, and reads return the old content.
    Unwritable,
}

impl Defect {
    pub const ALL: [Defect; 4] = [
        Defect::Curable,
        Defect::Unreadable,
        Defect::Dead,
        Defect::Unwritable,
    ];

    pub fn fails_reads(self) -> bool {
        self != Defect::Unwritable
    }

    pub fn fails_writes(self) -> bool {
        matches!(self, Defect::Dead | Defect::Unwritable)
    }
}

/// The defects of a disk, by the offset of their sector in bytes.
#[derive(Default)]
pub(super) struct BadSectors(BTreeMap<u64, Defect>);

impl BadSectors {
    pub fn add(&mut self, offset: u64, defect: Defect) {
        self.0.insert(offset - offset % SECTOR, defect);
    }

    pub fn list(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }

    pub fn is_readable(&self, range: Range<u64>) -> bool {
        !self.0.range(range).any(|(_, defect)| defect.fails_reads())
    }

    /// Cures the curable sectors in `range`, and returns the unwritable ones in ascending order.
    pub fn record_write(&mut self, range: Range<u64>) -> Vec<u64> {
        self.0
            .retain(|offset, defect| *defect != Defect::Curable || !range.contains(offset));
        let failed = self
            .0
            .range(range)
            .filter(|(_, defect)| defect.fails_writes());
        failed.map(|(offset, _)| *offset).collect()
    }
}
