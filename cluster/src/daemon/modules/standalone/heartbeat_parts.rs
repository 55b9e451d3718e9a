//! Splits farm heartbeats into parts that fit into a datagram, and reassembles them.
//!
//! Only a farm with many servers or rules needs more than one part. If a part is lost, the
//! heartbeat is lost, and the next one supersedes it.

use vip::farm::limits::MAX_HEARTBEAT_LEN;

/// The maximum number of heartbeat bytes in one part. It leaves space in the datagram for the
/// module name and the header of the part.
const PART_LEN: usize = 1100;
const MAX_PARTS: usize = MAX_HEARTBEAT_LEN.div_ceil(PART_LEN);

/// Returns the parts of `heartbeat`. Each begins with `serial`, its index and the number of parts.
/// `serial` must differ between consecutive heartbeats.
pub fn split_heartbeat(serial: u8, heartbeat: &[u8]) -> Vec<Vec<u8>> {
    let count = heartbeat.len().div_ceil(PART_LEN) as u8;
    heartbeat
        .chunks(PART_LEN)
        .enumerate()
        .map(|(index, chunk)| [&[serial, index as u8, count][..], chunk].concat())
        .collect()
}

/// The parts of one sender's latest heartbeat that have arrived.
#[derive(Debug, Default)]
pub struct Reassembly {
    serial: u8,
    parts: Vec<Option<Vec<u8>>>,
}

impl Reassembly {
    /// Adds a part, and returns the heartbeat if it is now complete. An invalid part is ignored.
    pub fn add_part(&mut self, part: &[u8]) -> Option<Vec<u8>> {
        let (&[serial, index, count], chunk) = part.split_first_chunk::<3>()?;
        let (index, count) = (usize::from(index), usize::from(count));
        if index >= count || count > MAX_PARTS {
            return None;
        }
        if serial != self.serial || count != self.parts.len() {
            self.serial = serial;
            self.parts = vec![None; count];
        }
        self.parts[index] = Some(chunk.to_vec());
        if self.parts.iter().any(Option::is_none) {
            return None;
        }
        Some(self.parts.drain(..).flatten().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::limits::MAX_FARM_DATAGRAM;
    use vip::farm::limits::MAX_NAME_LEN;

    #[test]
    fn heartbeats_of_any_size_fit_into_datagrams_and_are_reassembled() {
        let mut reassembly = Reassembly::default();
        for len in [1, PART_LEN, PART_LEN + 1, MAX_HEARTBEAT_LEN] {
            let heartbeat: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
            let mut result = None;
            for part in split_heartbeat(7, &heartbeat).iter().rev() {
                assert!(1 + MAX_NAME_LEN + part.len() <= MAX_FARM_DATAGRAM);
                assert_eq!(result, None);
                result = reassembly.add_part(part);
            }
            assert_eq!(result, Some(heartbeat));
        }
    }

    #[test]
    fn parts_of_different_heartbeats_are_not_combined() {
        let first = split_heartbeat(1, &[1; PART_LEN + 1]);
        let second = split_heartbeat(2, &[2; PART_LEN + 1]);
        let mut reassembly = Reassembly::default();
        assert_eq!(reassembly.add_part(&first[0]), None);
        assert_eq!(reassembly.add_part(&second[1]), None);
        assert_eq!(reassembly.add_part(&[2, 2, 2, 0]), None);
        assert_eq!(reassembly.add_part(&second[0]), Some(vec![2; PART_LEN + 1]));
    }
}
