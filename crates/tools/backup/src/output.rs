//! What commands print.

/// Counts `places`, of which `files` are single files such as a project's `.env`.
pub fn count_places(places: usize, files: usize) -> String {
    match (places - files, files) {
        (volumes, 0) => terminal::count(volumes, "volume"),
        (0, files) => terminal::count(files, "file"),
        (volumes, files) => {
            format!("{} and {}", terminal::count(volumes, "volume"), terminal::count(files, "file"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_file_is_not_counted_as_a_volume() {
        assert_eq!(
            [0, 2, 3].map(|files| count_places(3, files)),
            ["3 volumes", "1 volume and 2 files", "3 files"]
        );
    }
}
