//! The subset of the Network Block Device protocol that QEMU needs: one export with reads, writes
//! and flushes. Integers are big-endian. The constants come from the protocol specification
//! (NetworkBlockDevice/nbd, doc/proto.md).

use super::disk::{Disk, SECTOR_SIZE};
use std::io::{self, Read, Write};

const HELLO: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;

/// `NBD_FLAG_FIXED_NEWSTYLE` and `NBD_FLAG_NO_ZEROES`.
const HANDSHAKE_FLAGS: u16 = 1 | 2;
/// `NBD_FLAG_HAS_FLAGS`, `NBD_FLAG_SEND_FLUSH` and `NBD_FLAG_SEND_FUA`.
const EXPORT_FLAGS: u16 = 1 | 4 | 8;

const OPT_ABORT: u32 = 2;
const OPT_INFO: u32 = 6;
const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_ERR_UNSUP: u32 = 0x8000_0001;
const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const FLAG_FUA: u16 = 1;
const EINVAL: u32 = 22;

/// The maximum sizes of a request and of an option, in bytes.
const MAX_REQUEST_SIZE: u32 = 32 << 20;
const MAX_OPTION_SIZE: u32 = 4096;

/// Serves one connection until it closes. On return, all requests received have been processed.
pub fn serve_nbd<S: Read + Write>(mut stream: S, disk: &Disk) -> io::Result<()> {
    if !negotiate_export(&mut stream, disk)? {
        return Ok(());
    }
    let mut buffer = Vec::new();
    loop {
        let mut header = [0; 28];
        match stream.read_exact(&mut header) {
            Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        }
        let request = Request::parse(&header)?;
        if request.kind == DISCONNECT {
            return Ok(());
        }
        if matches!(request.kind, WRITE | FLUSH) && !disk.try_count_write_or_flush() {
            // The disk has stalled for a power cut: neither perform the request nor reply.
            return io::copy(&mut stream, &mut io::sink()).map(drop);
        }
        handle_request(&mut stream, disk, &request, &mut buffer)?;
    }
}

struct Request {
    flags: u16,
    kind: u16,
    cookie: [u8; 8],
    offset: u64,
    length: u32,
}

impl Request {
    fn parse(header: &[u8; 28]) -> io::Result<Request> {
        let mut rest = &header[..];
        check_magic(
            u64::from(REQUEST),
            u64::from(read_u32(&mut rest)?),
            "a request",
        )?;
        let (flags, kind) = (read_u16(&mut rest)?, read_u16(&mut rest)?);
        let mut cookie = [0; 8];
        rest.read_exact(&mut cookie)?;
        let request = Request {
            flags,
            kind,
            cookie,
            offset: read_u64(&mut rest)?,
            length: read_u32(&mut rest)?,
        };
        if request.length > MAX_REQUEST_SIZE {
            Err(protocol_error(format!(
                "request too large: {} bytes",
                request.length
            )))
        } else {
            Ok(request)
        }
    }
}

fn handle_request(
    stream: &mut (impl Read + Write),
    disk: &Disk,
    request: &Request,
    buffer: &mut Vec<u8>,
) -> io::Result<()> {
    let (length, fua) = (request.length as usize, request.flags & FLAG_FUA != 0);
    buffer.clear();
    if request.kind == WRITE {
        buffer.resize(length, 0);
        stream.read_exact(buffer)?;
    }
    let is_valid = disk.is_valid_range(request.offset, length);
    let error = match request.kind {
        READ if is_valid => {
            buffer.resize(length, 0);
            disk.read(request.offset, buffer);
            0
        }
        WRITE if is_valid => {
            disk.write(request.offset, buffer, fua);
            0
        }
        FLUSH => {
            disk.flush();
            0
        }
        _ => EINVAL,
    };
    let mut reply = [
        &REPLY.to_be_bytes()[..],
        &u32::to_be_bytes(error),
        &request.cookie,
    ]
    .concat();
    if request.kind == READ && error == 0 {
        reply.extend_from_slice(buffer);
    }
    stream.write_all(&reply)
}

/// Runs the handshake. Returns true if the client selected the export, and false if it aborted.
fn negotiate_export(stream: &mut (impl Read + Write), disk: &Disk) -> io::Result<bool> {
    stream.write_all(
        &[
            &HELLO.to_be_bytes()[..],
            &OPTION.to_be_bytes(),
            &HANDSHAKE_FLAGS.to_be_bytes(),
        ]
        .concat(),
    )?;
    read_u32(stream)?;
    loop {
        check_magic(OPTION, read_u64(stream)?, "an option")?;
        let (option, length) = (read_u32(stream)?, read_u32(stream)?);
        if length > MAX_OPTION_SIZE {
            return Err(protocol_error(format!("option too large: {length} bytes")));
        }
        stream.read_exact(&mut vec![0; length as usize])?;
        match option {
            OPT_GO | OPT_INFO => {
                let export = [
                    &INFO_EXPORT.to_be_bytes()[..],
                    &disk.size().to_be_bytes(),
                    &EXPORT_FLAGS.to_be_bytes(),
                ]
                .concat();
                let sizes = [SECTOR_SIZE as u32, SECTOR_SIZE as u32, MAX_REQUEST_SIZE]
                    .map(u32::to_be_bytes)
                    .concat();
                send_option_reply(stream, option, REP_INFO, &export)?;
                send_option_reply(
                    stream,
                    option,
                    REP_INFO,
                    &[&INFO_BLOCK_SIZE.to_be_bytes()[..], &sizes].concat(),
                )?;
                send_option_reply(stream, option, REP_ACK, &[])?;
                if option == OPT_GO {
                    return Ok(true);
                }
            }
            OPT_ABORT => {
                send_option_reply(stream, option, REP_ACK, &[])?;
                return Ok(false);
            }
            _ => send_option_reply(stream, option, REP_ERR_UNSUP, &[])?,
        }
    }
}

fn send_option_reply(
    stream: &mut impl Write,
    option: u32,
    kind: u32,
    data: &[u8],
) -> io::Result<()> {
    let length = data.len() as u32;
    let header = [
        &OPTION_REPLY.to_be_bytes()[..],
        &option.to_be_bytes(),
        &kind.to_be_bytes(),
        &length.to_be_bytes(),
    ]
    .concat();
    stream.write_all(&[&header, data].concat())
}

fn protocol_error(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn check_magic(expected: u64, found: u64, context: &str) -> io::Result<()> {
    if expected == found {
        Ok(())
    } else {
        Err(protocol_error(format!(
            "invalid magic number {found:#x} for {context}"
        )))
    }
}

fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_u16(stream: &mut impl Read) -> io::Result<u16> {
    read_array(stream).map(u16::from_be_bytes)
}

fn read_u32(stream: &mut impl Read) -> io::Result<u32> {
    read_array(stream).map(u32::from_be_bytes)
}

fn read_u64(stream: &mut impl Read) -> io::Result<u64> {
    read_array(stream).map(u64::from_be_bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // A panic is how a test fails.
mod tests {
    use super::super::disk::tests::{create_blank_disk, read_first_byte_of_sectors};
    use super::*;
    use std::os::unix::net::UnixStream;

    /// Connects a client and selects the export. Returns the stream and the export's size.
    fn connect(disk: &std::sync::Arc<Disk>) -> (UnixStream, u64) {
        let (mut client, server) = UnixStream::pair().unwrap();
        let disk = disk.clone();
        std::thread::spawn(move || serve_nbd(server, &disk));
        let mut hello = [0; 18];
        client.read_exact(&mut hello).unwrap();
        client.write_all(&3_u32.to_be_bytes()).unwrap();
        // The request for structured replies (8) is rejected, and then the export is selected.
        for option in [8_u32, OPT_GO] {
            client
                .write_all(
                    &[
                        &OPTION.to_be_bytes()[..],
                        &option.to_be_bytes(),
                        &0_u32.to_be_bytes(),
                    ]
                    .concat(),
                )
                .unwrap();
        }
        let mut size = 0;
        for expected in [REP_ERR_UNSUP, REP_INFO, REP_INFO, REP_ACK] {
            check_magic(OPTION_REPLY, read_u64(&mut client).unwrap(), "a reply").unwrap();
            read_u32(&mut client).unwrap();
            assert_eq!(read_u32(&mut client).unwrap(), expected);
            let length = read_u32(&mut client).unwrap();
            let mut data = vec![0; length as usize];
            client.read_exact(&mut data).unwrap();
            if data.len() == 12 {
                size = u64::from_be_bytes(data[2..10].try_into().unwrap());
            }
        }
        (client, size)
    }

    fn send_request(
        client: &mut UnixStream,
        kind: u16,
        flags: u16,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> u32 {
        let header = [
            &REQUEST.to_be_bytes()[..],
            &flags.to_be_bytes(),
            &kind.to_be_bytes(),
            b"a cookie",
        ]
        .concat();
        client
            .write_all(
                &[
                    &header[..],
                    &offset.to_be_bytes(),
                    &length.to_be_bytes(),
                    data,
                ]
                .concat(),
            )
            .unwrap();
        check_magic(
            u64::from(REPLY),
            u64::from(read_u32(client).unwrap()),
            "a reply",
        )
        .unwrap();
        let error = read_u32(client).unwrap();
        assert_eq!(&read_array::<8>(client).unwrap(), b"a cookie");
        error
    }

    #[test]
    fn client_can_read_write_and_flush() {
        let disk = std::sync::Arc::new(create_blank_disk(4));
        let (mut client, size) = connect(&disk);
        assert_eq!(size, 4 * SECTOR_SIZE as u64);
        let length = SECTOR_SIZE as u32;
        assert_eq!(
            send_request(&mut client, WRITE, 0, 0, length, &[1; SECTOR_SIZE]),
            0
        );
        assert_eq!(send_request(&mut client, FLUSH, 0, 0, 0, &[]), 0);
        assert_eq!(
            send_request(&mut client, WRITE, 0, 0, length, &[2; SECTOR_SIZE]),
            0
        );
        assert_eq!(
            send_request(
                &mut client,
                WRITE,
                FLAG_FUA,
                u64::from(length),
                length,
                &[3; SECTOR_SIZE]
            ),
            0
        );
        assert_eq!(
            send_request(&mut client, WRITE, 0, 512, 512, &[9; 512]),
            EINVAL,
            "a partial sector must be rejected"
        );
        assert_eq!(send_request(&mut client, READ, 0, 0, length, &[]), 0);
        assert_eq!(
            read_array::<SECTOR_SIZE>(&mut client).unwrap(),
            [2; SECTOR_SIZE]
        );
        disk.cut_power(
            super::super::CacheLoss::KeepNone,
            &mut crate::rng::Rng::new(1),
        );
        assert_eq!(read_first_byte_of_sectors(&disk), [1, 3, 0, 0]);
    }
}
