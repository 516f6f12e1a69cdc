//! Random names and fingerprints.

/// Random lower-case letters and digits.
pub fn random_text(length: usize) -> String {
    (0..length)
        .map(|_| char::from(b"abcdefghijklmnopqrstuvwxyz0123456789"[rand::random_range(0..36)]))
        .collect()
}

/// The hexadecimal SHA-256.
pub fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes))
}
