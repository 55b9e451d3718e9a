//! Keys of dirty regions. A region is either a 4 MiB extent of a file, or one aspect (content,
//! directory entries or attributes) of an object, of a group of objects, or of all objects.

use crate::id::ObjectId;
use crate::limits;

/// The tracked property of an object: its content, directory entries or attributes. They are
/// tracked separately so that merging many attribute changes into one coarse region does not make a
/// resync read file contents.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Aspect {
    /// The content of a file.
    Content = 0,
    /// The entries of a directory.
    Entries = 1,
    /// Mode, owner, times, size, extended attributes.
    Attrs = 2,
}

impl Aspect {
    /// Content, directory entries and attributes.
    pub const ALL: [Aspect; 3] = [Aspect::Content, Aspect::Entries, Aspect::Attrs];
}

/// The granularity of a region. A region of one level lies within one region of the next coarser
/// level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Level {
    /// One extent of one file.
    Extent = 0,
    /// 16 consecutive extents.
    Span = 1,
    /// 256 consecutive extents.
    LargeSpan = 2,
    /// 4096 consecutive extents.
    HugeSpan = 3,
    Object = 4,
    /// 256 consecutive object IDs.
    Group = 5,
    /// 4096 consecutive object IDs.
    LargeGroup = 6,
    /// Every object.
    All = 7,
}

impl Level {
    /// The granularities coarser than `Extent`, from fine to coarse.
    pub const COARSER: [Level; 7] = [
        Level::Span,
        Level::LargeSpan,
        Level::HugeSpan,
        Level::Object,
        Level::Group,
        Level::LargeGroup,
        Level::All,
    ];

    /// Returns the number that identifies the level on disk and on the wire.
    fn code(self) -> u64 {
        match self {
            Level::Extent => 0,
            Level::Object => 1,
            Level::Group => 2,
            Level::LargeGroup => 3,
            Level::All => 4,
            Level::Span => 5,
            Level::LargeSpan => 6,
            Level::HugeSpan => 7,
        }
    }

    /// Returns the number of extents in a region, or `None` if it covers whole objects.
    fn extents_per_region(self) -> Option<u64> {
        (self < Level::Object).then(|| 16u64.pow(self as u32))
    }

    fn log2_objects_per_region(self) -> u32 {
        match self {
            Level::Extent | Level::Span | Level::LargeSpan | Level::HugeSpan | Level::Object => 0,
            Level::Group => 8,
            Level::LargeGroup => 12,
            Level::All => 63,
        }
    }
}

/// Identifies a dirty region, in the same 16 bytes as on disk. `base` is the object ID or the group
/// number. `tail` holds the level (top byte), the [`Aspect`] (next byte) and the extent index (low
/// 48 bits).
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default)]
pub struct RegionKey {
    pub(super) base: u64,
    pub(super) tail: u64,
}

const EXTENT_BITS: u32 = 48;

impl RegionKey {
    /// The key of an empty slot. Object 0 does not exist, so no region has this key.
    pub const FREE: RegionKey = RegionKey { base: 0, tail: 0 };

    /// Returns the key of extent `index` of the object's content.
    pub fn for_extent(object: ObjectId, index: u64) -> RegionKey {
        debug_assert!(index >> EXTENT_BITS == 0);
        RegionKey {
            base: object.0,
            tail: index,
        }
    }

    /// Returns the object if this key is its first extent, and `None` otherwise.
    pub fn object_id_if_extent_index_is_zero(self) -> Option<ObjectId> {
        (self.tail == 0 && !self.is_empty_slot()).then_some(ObjectId(self.base))
    }

    /// Returns the key for the content, directory entries or attributes of one object.
    pub fn for_object(aspect: Aspect, object: ObjectId) -> RegionKey {
        RegionKey::from_granularity_and_first_object_id(aspect, Level::Object, object.0)
    }

    /// Returns the key for the content, directory entries or attributes of all objects.
    pub fn for_all_objects(aspect: Aspect) -> RegionKey {
        RegionKey::from_granularity_and_first_object_id(aspect, Level::All, 0)
    }

    fn from_granularity_and_first_object_id(aspect: Aspect, level: Level, base: u64) -> RegionKey {
        RegionKey {
            base,
            tail: level.code() << 56 | (aspect as u64) << EXTENT_BITS,
        }
    }

    /// Returns true if this is the key of an empty slot.
    pub fn is_empty_slot(self) -> bool {
        self == RegionKey::FREE
    }

    /// Returns the granularity of the region.
    pub fn level(self) -> Level {
        match self.tail >> 56 {
            0 => Level::Extent,
            1 => Level::Object,
            2 => Level::Group,
            3 => Level::LargeGroup,
            5 => Level::Span,
            6 => Level::LargeSpan,
            7 => Level::HugeSpan,
            _ => Level::All,
        }
    }

    /// Returns whether the region covers content, directory entries or attributes.
    pub fn aspect(self) -> Aspect {
        match self.tail >> EXTENT_BITS & 0xff {
            0 => Aspect::Content,
            1 => Aspect::Entries,
            _ => Aspect::Attrs,
        }
    }

    /// Returns the region at the coarser `level` that contains this one.
    pub fn at_level(self, level: Level) -> RegionKey {
        debug_assert!(level >= self.level());
        if let Some(extents) = level.extents_per_region() {
            let first = self.first_extent() / extents * extents;
            return RegionKey {
                base: self.base,
                tail: level.code() << 56 | first,
            };
        }
        let base =
            self.base << self.level().log2_objects_per_region() >> level.log2_objects_per_region();
        RegionKey::from_granularity_and_first_object_id(self.aspect(), level, base)
    }

    /// Returns the first and last object ID in the region.
    pub fn object_id_range(self) -> (ObjectId, ObjectId) {
        let shift = self.level().log2_objects_per_region();
        if self.level() == Level::All {
            return (ObjectId(0), ObjectId(u64::MAX));
        }
        let first = self.base << shift;
        (ObjectId(first), ObjectId(first + ((1 << shift) - 1)))
    }

    fn first_extent(self) -> u64 {
        self.tail & ((1 << EXTENT_BITS) - 1)
    }

    /// Returns the offset and length of the region in bytes, or `(0, u64::MAX)` if it covers whole
    /// objects.
    pub fn byte_range(self) -> (u64, u64) {
        let size = limits::ACTIVITY_LOG_EXTENT;
        self.level()
            .extents_per_region()
            .map_or((0, u64::MAX), |extents| {
                (self.first_extent() * size, extents * size)
            })
    }

    /// Validates a key read from disk or from the peer. Returns `None` if it is invalid.
    pub(super) fn try_from_raw(base: u64, tail: u64) -> Option<RegionKey> {
        let (level, aspect, extent) = (
            tail >> 56,
            tail >> EXTENT_BITS & 0xff,
            tail & ((1 << EXTENT_BITS) - 1),
        );
        // Reject IDs and file offsets beyond their limits, because arithmetic on them would
        // overflow.
        let id_in_range = |shift: u32| base <= limits::MAX_OBJECT_ID >> shift;
        let is_valid = match level {
            0 => {
                aspect == 0
                    && (base != 0 || extent == 0)
                    && id_in_range(0)
                    && extent <= i64::MAX as u64 / limits::ACTIVITY_LOG_EXTENT
            }
            1 => aspect <= 2 && extent == 0 && id_in_range(Level::Object.log2_objects_per_region()),
            2 => aspect <= 2 && extent == 0 && id_in_range(Level::Group.log2_objects_per_region()),
            3 => {
                aspect <= 2
                    && extent == 0
                    && id_in_range(Level::LargeGroup.log2_objects_per_region())
            }
            4 => aspect <= 2 && extent == 0 && base == 0,
            5..=7 => {
                let key = RegionKey { base, tail };
                base != 0
                    && RegionKey::try_from_raw(base, extent).is_some()
                    && key.at_level(key.level()) == key
            }
            _ => false,
        };
        is_valid.then_some(RegionKey { base, tail })
    }
}

/// Returns the regions that cover `len` bytes at `offset`: the affected extents, spans of extents
/// if the range is long, or the entire content if it is huge.
pub fn region_keys_for_byte_range(
    object: ObjectId,
    offset: u64,
    len: u64,
) -> impl Iterator<Item = RegionKey> {
    let size = limits::ACTIVITY_LOG_EXTENT;
    let (first, end) = (offset / size, offset.saturating_add(len).div_ceil(size));
    let (level, step) = [
        (Level::Extent, limits::ACTIVITY_LOG_REGIONS_PER_MARK),
        (Level::Span, limits::ACTIVITY_LOG_REGIONS_PER_MARK),
        (Level::LargeSpan, limits::ACTIVITY_LOG_REGIONS_PER_MARK),
        (Level::HugeSpan, limits::ACTIVITY_LOG_SPANS_PER_MARK),
    ]
    .into_iter()
    .find_map(|(level, max_regions)| {
        let step = level.extents_per_region()?;
        (end - first <= step * max_regions).then_some((level, step))
    })
    .unwrap_or((Level::Object, u64::MAX));
    (first / step..end.div_ceil(step))
        .filter(move |_| len > 0)
        .map(move |index| RegionKey::for_extent(object, index * step).at_level(level))
}
