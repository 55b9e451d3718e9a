//! The network block device protocol, as much of it as QEMU needs: one export, reads, writes, flushes. Integers are big
//! endian; the numbers are those of the protocol's description (NetworkBlockDevice/nbd, doc/proto.md).

use super::disk::{Disk, SECTOR};
use std::io::{self, Read, Write};

const HELLO: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;

/// Fixed newstyle, and no zeros after the old kind of answer.
const HANDSHAKE_FLAGS: u16 = 1 | 2;
/// Flags are valid; flush; forced unit access.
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

/// Bytes of one request, and of one option.
const MOST: u32 = 32 << 20;
const MOST_OPTION: u32 = 4096;

/// Serves one connection to its end. What its client had sent by then has been done.
pub fn serve<S: Read + Write>(mut stream: S, disk: &Disk) -> io::Result<()> {
    if !negotiate(&mut stream, disk)? {
        return Ok(());
    }
    let mut buffer = Vec::new();
    loop {
        let mut header = [0; 28];
        match stream.read_exact(&mut header) {
            Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        }
        let request = Request::parse(&header)?;
        if request.kind == DISCONNECT {
            return Ok(());
        }
        if matches!(request.kind, WRITE | FLUSH) && !disk.goes_on() {
            // Neither done nor answered: the power goes.
            return io::copy(&mut stream, &mut io::sink()).map(drop);
        }
        answer(&mut stream, disk, &request, &mut buffer)?;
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
        must_be(
            u64::from(REQUEST),
            u64::from(take_u32(&mut rest)?),
            "a request",
        )?;
        let (flags, kind) = (take_u16(&mut rest)?, take_u16(&mut rest)?);
        let mut cookie = [0; 8];
        rest.read_exact(&mut cookie)?;
        let request = Request {
            flags,
            kind,
            cookie,
            offset: take_u64(&mut rest)?,
            length: take_u32(&mut rest)?,
        };
        if request.length > MOST {
            Err(wrong(format!("a request of {} bytes", request.length)))
        } else {
            Ok(request)
        }
    }
}

fn answer(
    stream: &mut (impl Read + Write),
    disk: &Disk,
    request: &Request,
    buffer: &mut Vec<u8>,
) -> io::Result<()> {
    let (length, through) = (request.length as usize, request.flags & FLAG_FUA != 0);
    buffer.clear();
    if request.kind == WRITE {
        buffer.resize(length, 0);
        stream.read_exact(buffer)?;
    }
    let fits = disk.fits(request.offset, length);
    let error = match request.kind {
        READ if fits => {
            buffer.resize(length, 0);
            disk.read(request.offset, buffer);
            0
        }
        WRITE if fits => {
            disk.write(request.offset, buffer, through);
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

/// True when the client has chosen the export, false when it went.
fn negotiate(stream: &mut (impl Read + Write), disk: &Disk) -> io::Result<bool> {
    stream.write_all(
        &[
            &HELLO.to_be_bytes()[..],
            &OPTION.to_be_bytes(),
            &HANDSHAKE_FLAGS.to_be_bytes(),
        ]
        .concat(),
    )?;
    take_u32(stream)?;
    loop {
        must_be(OPTION, take_u64(stream)?, "an option")?;
        let (option, length) = (take_u32(stream)?, take_u32(stream)?);
        if length > MOST_OPTION {
            return Err(wrong(format!("an option of {length} bytes")));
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
                let sizes = [SECTOR as u32, SECTOR as u32, MOST]
                    .map(u32::to_be_bytes)
                    .concat();
                reply(stream, option, REP_INFO, &export)?;
                reply(
                    stream,
                    option,
                    REP_INFO,
                    &[&INFO_BLOCK_SIZE.to_be_bytes()[..], &sizes].concat(),
                )?;
                reply(stream, option, REP_ACK, &[])?;
                if option == OPT_GO {
                    return Ok(true);
                }
            }
            OPT_ABORT => {
                reply(stream, option, REP_ACK, &[])?;
                return Ok(false);
            }
            _ => reply(stream, option, REP_ERR_UNSUP, &[])?,
        }
    }
}

fn reply(stream: &mut impl Write, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
    let length = data.len() as u32;
    let head = [
        &OPTION_REPLY.to_be_bytes()[..],
        &option.to_be_bytes(),
        &kind.to_be_bytes(),
        &length.to_be_bytes(),
    ]
    .concat();
    stream.write_all(&[&head, data].concat())
}

fn wrong(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn must_be(wanted: u64, found: u64, what: &str) -> io::Result<()> {
    if wanted == found {
        Ok(())
    } else {
        Err(wrong(format!("{found:#x} is no beginning of {what}")))
    }
}

fn take<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn take_u16(stream: &mut impl Read) -> io::Result<u16> {
    take(stream).map(u16::from_be_bytes)
}

fn take_u32(stream: &mut impl Read) -> io::Result<u32> {
    take(stream).map(u32::from_be_bytes)
}

fn take_u64(stream: &mut impl Read) -> io::Result<u64> {
    take(stream).map(u64::from_be_bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test fails
mod tests {
    use super::super::disk::tests::{blank, first_bytes};
    use super::*;
    use std::os::unix::net::UnixStream;

    /// A client that has chosen the export, and the size it was told.
    fn client(disk: &std::sync::Arc<Disk>) -> (UnixStream, u64) {
        let (mut client, server) = UnixStream::pair().unwrap();
        let disk = disk.clone();
        std::thread::spawn(move || serve(server, &disk));
        let mut hello = [0; 18];
        client.read_exact(&mut hello).unwrap();
        client.write_all(&3_u32.to_be_bytes()).unwrap();
        // Structured replies (8) are refused, then the export is chosen.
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
        for wanted in [REP_ERR_UNSUP, REP_INFO, REP_INFO, REP_ACK] {
            must_be(OPTION_REPLY, take_u64(&mut client).unwrap(), "a reply").unwrap();
            take_u32(&mut client).unwrap();
            assert_eq!(take_u32(&mut client).unwrap(), wanted);
            let length = take_u32(&mut client).unwrap();
            let mut data = vec![0; length as usize];
            client.read_exact(&mut data).unwrap();
            if data.len() == 12 {
                size = u64::from_be_bytes(data[2..10].try_into().unwrap());
            }
        }
        (client, size)
    }

    fn ask(
        client: &mut UnixStream,
        kind: u16,
        flags: u16,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> u32 {
        let head = [
            &REQUEST.to_be_bytes()[..],
            &flags.to_be_bytes(),
            &kind.to_be_bytes(),
            b"a cookie",
        ]
        .concat();
        client
            .write_all(
                &[
                    &head[..],
                    &offset.to_be_bytes(),
                    &length.to_be_bytes(),
                    data,
                ]
                .concat(),
            )
            .unwrap();
        must_be(
            u64::from(REPLY),
            u64::from(take_u32(client).unwrap()),
            "a reply",
        )
        .unwrap();
        let error = take_u32(client).unwrap();
        assert_eq!(&take::<8>(client).unwrap(), b"a cookie");
        error
    }

    #[test]
    fn a_client_reads_writes_and_flushes() {
        let disk = std::sync::Arc::new(blank(4));
        let (mut client, size) = client(&disk);
        assert_eq!(size, 4 * SECTOR as u64);
        let length = SECTOR as u32;
        assert_eq!(ask(&mut client, WRITE, 0, 0, length, &[1; SECTOR]), 0);
        assert_eq!(ask(&mut client, FLUSH, 0, 0, 0, &[]), 0);
        assert_eq!(ask(&mut client, WRITE, 0, 0, length, &[2; SECTOR]), 0);
        assert_eq!(
            ask(
                &mut client,
                WRITE,
                FLAG_FUA,
                u64::from(length),
                length,
                &[3; SECTOR]
            ),
            0
        );
        assert_eq!(
            ask(&mut client, WRITE, 0, 512, 512, &[9; 512]),
            EINVAL,
            "half a sector"
        );
        assert_eq!(ask(&mut client, READ, 0, 0, length, &[]), 0);
        assert_eq!(take::<SECTOR>(&mut client).unwrap(), [2; SECTOR]);
        disk.cut(super::super::Cut::Nothing, &mut crate::rng::Rng::new(1));
        assert_eq!(first_bytes(&disk), [1, 3, 0, 0]);
    }
}
