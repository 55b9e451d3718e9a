//! Recognises private keys by content, at any position in a file.
//!
//! A file that only mentions a key format, such as a script that searches for a PEM header, is not
//! a key. Compressed data is not examined.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};

/// The shortest base64 text that is decoded. The smallest DER key, Ed25519, has 64 characters.
const MIN_BASE64_LEN: usize = 60;

/// Markers of text formats. A file is a key if it has a line that starts with the first marker, and
/// contains the second.
const LINE_MARKERS: [(&str, &str); 6] = [
    ("understudy-keys ", ""),
    ("PuTTY-User-Key-File-", "Private-Lines:"),
    ("-----BEGIN OpenVPN Static key", ""),
    ("Private-key-format:", "Algorithm:"), // DNSSEC
    ("PrivateKey", "[Interface]"),         // WireGuard
    ("PrivateKey", "[WireGuard]"),
];

/// The first bytes of binary formats: Java's JKS and JCEKS, a Kerberos keytab, and OpenSSH.
const MAGIC_NUMBERS: [&[u8]; 4] = [
    b"\xfe\xed\xfe\xed",
    b"\xce\xce\xce\xce",
    b"\x05\x02\x00\x00",
    b"openssh-key-v1\0",
];

/// Returns true if `bytes` contain a private key, whether encrypted or not.
pub(super) fn contains_private_key(bytes: &[u8]) -> bool {
    let text = decode_text(bytes);
    let is_key = |decoded: &[u8]| has_binary_key(decoded) || has_text_key(&decode_text(decoded));
    // Adjacent text may be taken for the start of base64 data, so all four alignments are tried.
    let is_encoded_key = |run: &str| {
        (0..4).any(|skipped| {
            let mut aligned = run[skipped..].to_owned();
            aligned.extend(std::iter::repeat_n('A', 4 - aligned.len() % 4));
            BASE64_STANDARD_NO_PAD
                .decode(aligned)
                .is_ok_and(|decoded| is_key(&decoded))
        })
    };
    let unwrapped: String = text.lines().map(str::trim).collect();
    has_binary_key(bytes)
        || is_openpgp_key(bytes)
        || has_text_key(&text)
        || list_base64_runs(&unwrapped).any(is_encoded_key)
}

/// Decodes text leniently. UTF-16 loses its NUL bytes, and escaped line breaks are expanded.
fn decode_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.replace(['\0', '\u{fffd}', '\u{feff}'], "")
        .replace("\\n", "\n")
}

fn list_base64_runs(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/')
        .filter(|run| run.len() >= MIN_BASE64_LEN)
}

fn has_text_key(text: &str) -> bool {
    let has_marker = |(start, other): &(&str, &str)| {
        text.contains(start)
            && text.contains(other)
            && text.lines().any(|line| line.trim().starts_with(start))
    };
    let is_age_key = |(at, _): (usize, &str)| {
        let mut word = text[at..].split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        word.next().is_some_and(|word| word.len() >= MIN_BASE64_LEN)
    };
    has_armored_key(text)
        || LINE_MARKERS.iter().any(has_marker)
        || text.match_indices("AGE-SECRET-KEY-1").any(is_age_key)
        || (text.contains("\"kty\"") && (text.contains("\"d\"") || text.contains("\"k\"")))
        || (text.contains("<RSAKeyValue>") && text.contains("<D>"))
}

/// Recognises PEM, OpenSSH, SSH2 and OpenPGP armour: a header on a line of its own, or one that is
/// followed by base64 data.
fn has_armored_key(text: &str) -> bool {
    text.match_indices("PRIVATE KEY").any(|(at, _)| {
        let (before, after) = text.split_at(at);
        let start = before.rsplit('\n').next().unwrap_or_default().trim_start();
        let end = after.lines().next().unwrap_or_default().trim_end();
        let following: String = after.chars().take(512).collect();
        (start.contains("-BEGIN ") || start.contains("- BEGIN "))
            && ((start.starts_with("----") && end.ends_with("----"))
                || list_base64_runs(&following).next().is_some())
    })
}

/// Recognises an OpenPGP secret key packet by its tag, version and algorithm.
fn is_openpgp_key(bytes: &[u8]) -> bool {
    match bytes {
        [0x94, _, body @ ..]
        | [0x95, _, _, body @ ..]
        | [0xc5, 0..192, body @ ..]
        | [0xc5, _, _, body @ ..] => {
            matches!(body, [4..=6, _, _, _, _, 1 | 17 | 19 | 22 | 27 | 28, ..])
        }
        _ => false,
    }
}

fn has_binary_key(bytes: &[u8]) -> bool {
    MAGIC_NUMBERS.iter().any(|magic| bytes.starts_with(magic))
        || (0..bytes.len()).any(|at| bytes[at] == SEQUENCE && is_der_key(&bytes[at..]))
}

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
/// The common prefix of the PKCS object identifiers, 1.2.840.113549.1.
const PKCS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01";

/// Returns true if `bytes` start with the DER encoding of a private key.
fn is_der_key(bytes: &[u8]) -> bool {
    let Some((_, mut rest, _)) = split_der_element(bytes) else {
        return false;
    };
    let fields: [(u8, &[u8]); 3] = std::array::from_fn(|_| {
        let (tag, content, after) = split_der_element(rest).unwrap_or_default();
        rest = after;
        (tag, content)
    });
    let find_pkcs_number = |sequence: &[u8]| match split_der_element(sequence)? {
        (OBJECT_ID, id, _) => id.strip_prefix(PKCS)?.first().copied(),
        _ => None,
    };
    match fields {
        // PKCS #8
        [(INTEGER, [0 | 1]), (SEQUENCE, _), (OCTET_STRING, _)] => true,
        // PKCS #1 and DSA
        [(INTEGER, [0 | 1]), (INTEGER, modulus), (INTEGER, _)] => modulus.len() >= 64,
        // SEC 1
        [(INTEGER, [1]), (OCTET_STRING, key), _] => (20..=66).contains(&key.len()),
        // PKCS #12
        [(INTEGER, [3]), (SEQUENCE, content), _] => find_pkcs_number(content) == Some(7),
        // Encrypted PKCS #8
        [(SEQUENCE, scheme), (OCTET_STRING, _), _] => {
            matches!(find_pkcs_number(scheme), Some(5 | 12))
        }
        _ => false,
    }
}

/// Returns the tag and content of the first element, and the bytes after it. An element of
/// indefinite length, as in some PKCS #12 files, extends to the end.
fn split_der_element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, len, rest) = match bytes {
        [tag, len @ 0..0x80, rest @ ..] | [tag, 0x81, len, rest @ ..] => {
            (tag, usize::from(*len), rest)
        }
        [tag, 0x80, rest @ ..] => (tag, rest.len(), rest),
        [tag, 0x82, high, low, rest @ ..] => (tag, u16::from_be_bytes([*high, *low]).into(), rest),
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(len)?;
    Some((*tag, content, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn keys_from_openssl_are_recognised_and_public_data_is_not() {
        if Command::new("openssl").arg("version").output().is_err() {
            return testbed::skip("openssl is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        let script = "set -e; mkdir private public
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout private/rsa \
                -out public/crt
            openssl genpkey -algorithm ed25519 -out private/ed
            openssl ecparam -name prime256v1 -genkey -out private/ec
            for key in rsa ed ec; do
                openssl pkey -in private/$key -outform der -out private/$key.der
                openssl pkcs8 -topk8 -nocrypt -in private/$key -outform der -out private/$key.p8
                openssl pkcs8 -topk8 -passout pass:x -in private/$key -outform der -out \
                    private/$key.enc
                openssl pkey -in private/$key -pubout -outform der -out public/$key.der
                openssl req -new -key private/$key -subj /CN=a -out public/$key.csr
            done
            openssl pkcs12 -export -passout pass:x -in public/crt -inkey private/rsa \
                -out private/p12
            openssl x509 -in public/crt -outform der -out public/crt.der
            cat public/crt public/crt public/crt public/crt public/crt private/rsa > private/chain
            cat public/crt.der private/ec.der > private/chain.der
            { echo 'tls.key: x'; base64 private/rsa; } > private/secret.yaml
            sed '/-----/d' private/ed > private/bare
            iconv -t utf-16 private/ec > private/utf16
            printf '{\"private_key\": \"%s\"}' \"$(sed 's/$/\\\\n/' private/rsa | tr -d '\\n')\" \
                > private/json";
        let mut shell = Command::new("sh");
        let output = shell.args(["-c", script]).current_dir(&dir).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        for (kind, expected) in [("private", true), ("public", false)] {
            for entry in std::fs::read_dir(dir.path().join(kind)).unwrap() {
                let path = entry.unwrap().path();
                let found = contains_private_key(&std::fs::read(&path).unwrap());
                assert_eq!(found, expected, "{}", path.display());
            }
        }
    }

    #[test]
    fn other_key_formats_are_recognised() {
        let age = format!("# created\nAGE-SECRET-KEY-1{}\n", "Q".repeat(58));
        for key in [
            &b"x\n-----BEGIN OPENSSH PRIVATE KEY-----\r\nabc\n"[..],
            b"x\n-----BEGIN PGP PRIVATE KEY BLOCK-----\n\nabc\n",
            b"---- BEGIN SSH2 ENCRYPTED PRIVATE KEY ----\nabc\n",
            b"PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\nabc\n",
            b"note\nunderstudy-keys 1\n00 11\n",
            b"[Interface]\nPrivateKey = abc=\n",
            br#"{"kty": "EC", "d": "abc"}"#,
            b"\xfe\xed\xfe\xed\0\0\0\x02",
            b"\x94\x58\x04time\x16abc",
            age.as_bytes(),
        ] {
            assert!(contains_private_key(key), "{}", key.escape_ascii());
        }
    }

    #[test]
    fn scripts_that_mention_keys_are_not_keys() {
        let script = b"#!/bin/sh\ngrep -q -- '-----BEGIN PRIVATE KEY-----' \"$1\" || exit 1\n";
        assert!(!contains_private_key(script));
        for template in crate::templates::all_templates() {
            let required = template.keys.iter().filter(|key| key.required);
            let values = required.map(|key| (key.name.clone(), key.example.clone()));
            for file in crate::templates::render_template(template, &values.collect()).unwrap() {
                assert!(!contains_private_key(&file.bytes), "{}", file.path);
            }
        }
    }
}
