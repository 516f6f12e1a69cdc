//! The Huffman code of HTTP/2's header fields (RFC 7541, appendix B). It is canonical, so the lengths of the codes
//! define it.

/// Bits of each byte's code.
#[rustfmt::skip]
const BITS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];
const BITS_MAX: u8 = 30;

/// Decodes `input`; `None` if it is invalid.
pub fn decode(input: &[u8]) -> Option<Vec<u8>> {
    let mut by_length: Vec<u8> = (0..=255).collect();
    by_length.sort_by_key(|byte| BITS[usize::from(*byte)]);
    let mut out = Vec::with_capacity(input.len() * 8 / 5);
    let mut bits = input.iter().flat_map(|byte| (0..8).rev().map(move |bit| u32::from(byte >> bit & 1)));
    loop {
        // The codes of one length are consecutive numbers, and the next length continues from there.
        let (mut code, mut first, mut before) = (0, 0, 0);
        let mut length = 0;
        let symbol = loop {
            let Some(bit) = bits.next() else {
                // The last byte is padded with a prefix of the all-ones code.
                return (length < 8 && code == (1 << length) - 1).then_some(out);
            };
            length += 1;
            if length > BITS_MAX {
                return None;
            }
            (code, first) = (code << 1 | bit, first << 1);
            let of_length =
                by_length[before..].iter().take_while(|b| BITS[usize::from(**b)] == length).count();
            if ((code - first) as usize) < of_length {
                break by_length[before + (code - first) as usize];
            }
            first += of_length as u32;
            before += of_length;
        };
        out.push(symbol);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Examples of RFC 7541, appendix C.
    #[test]
    fn decodes_the_examples_of_the_standard() {
        for (code, text) in [
            (
                &[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff][..],
                &b"www.example.com"[..],
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], b"no-cache"),
            (&[0x64, 0x02], b"302"),
            (&[], b""),
        ] {
            assert_eq!(decode(code).as_deref(), Some(text));
        }
        assert_eq!(decode(&[0xff; 5]), None);
        assert_eq!(decode(&[0x00, 0x00]), None, "filled up with zeros");
    }
}
