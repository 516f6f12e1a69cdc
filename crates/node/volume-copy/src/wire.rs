//! The binary encoding of listings and file contents. Numbers are unsigned LEB128, and byte strings follow their length.

use std::io::{self, Read, Write};

/// No path, link target or extended attribute is longer on Linux.
const STRING_BYTES_MAX: u64 = 64 << 10;

pub fn write_number(out: &mut dyn Write, mut number: u64) -> io::Result<()> {
    let mut bytes = [0; 10];
    let mut last = 0;
    while number >= 0x80 {
        bytes[last] = number as u8 | 0x80;
        number >>= 7;
        last += 1;
    }
    bytes[last] = number as u8;
    out.write_all(&bytes[..=last])
}

pub fn read_number<T: TryFrom<u64>>(input: &mut impl Read) -> io::Result<T> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = read_tag(input)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number.try_into().map_err(|_| invalid("number"));
        }
    }
    Err(invalid("number"))
}

pub fn read_tag(input: &mut impl Read) -> io::Result<u8> {
    let mut tag = [0];
    input.read_exact(&mut tag)?;
    Ok(tag[0])
}

pub fn write_bytes(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    write_number(out, bytes.len() as u64)?;
    out.write_all(bytes)
}

pub fn read_bytes(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let length: u64 = read_number(input)?;
    if length > STRING_BYTES_MAX {
        return Err(invalid("length"));
    }
    let mut bytes = vec![0; length as usize];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the description of a file has an invalid {what}"))
}

/// An administrator's terminal shows what a node says.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
