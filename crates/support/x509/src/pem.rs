//! PEM blocks in the text of API objects.

use ::pem::{EncodeConfig, LineEnding, Pem};

pub const CERTIFICATE: &str = "CERTIFICATE";

pub struct Block {
    pub label: String,
    pub has_headers: bool,
    pub der: Vec<u8>,
}

/// The blocks that begin at the start of a line. As in Go, other text and malformed blocks are skipped.
pub fn blocks(text: &str) -> Vec<Block> {
    let starts = text.match_indices("-----BEGIN ").map(|(at, _)| at);
    let mut bounds: Vec<usize> = starts.filter(|at| *at == 0 || text[..*at].ends_with('\n')).collect();
    bounds.push(text.len());

    let parsed = bounds.windows(2).filter_map(|pair| ::pem::parse(&text[pair[0]..pair[1]]).ok());
    parsed
        .map(|block| {
            let has_headers = block.headers().iter().next().is_some();
            Block { label: block.tag().to_owned(), has_headers, der: block.into_contents() }
        })
        .collect()
}

pub fn encode(label: &str, der: &[u8]) -> String {
    ::pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Each certificate of the text, encoded anew without headers and comments.
pub fn certificates(text: &str) -> Vec<String> {
    let found = blocks(text).into_iter().filter(|block| block.label == CERTIFICATE);
    found.map(|block| encode(CERTIFICATE, &block.der)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_keys_and_broken_blocks_are_left_out() {
        let [first, disabled, last] = [b"1", b"2", b"3"].map(|der| encode(CERTIFICATE, der));
        let key = encode("PRIVATE KEY", b"4");
        let text = format!("note\n{first}# {disabled}{key}-----BEGIN CERTIFICATE-----\n!\n{last}");
        assert_eq!(certificates(&text), [first.clone(), last.clone()]);
        assert_eq!(certificates(&text.replace('\n', "\r\n")), [first, last]);
    }
}
