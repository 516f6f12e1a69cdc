//! Which unused images a small machine does not keep until its disk is full. Pure.

use std::collections::HashMap;
use std::time::Duration;

use cri::api::Image;
use image_name::ImageName;

/// Twice as long as the history is kept by default, from which `isopod undo` takes earlier images.
pub const UNUSED_FOR: Duration = Duration::from_secs(14 * 24 * 3600);
/// How many unused images of a repository stay however old they are, so that a rollback needs no registry.
const KEPT: usize = 2;

/// Those of the unused images, which are ordered from old to new, that enough newer ones follow.
pub fn select(unused: Vec<Image>) -> Vec<Image> {
    let mut newer: HashMap<String, usize> = HashMap::new();
    let is_superseded = |image: &Image| {
        let Some(name) = image.repo_tags.iter().chain(&image.repo_digests).next() else { return false };
        let count = newer.entry(ImageName::new(name).repository().to_owned()).or_default();
        *count += 1;
        *count > KEPT
    };
    unused.into_iter().rev().filter(is_superseded).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_two_unused_images_of_each_repository_stay() {
        let image = |name: &str| {
            let names = |separator| name.contains(separator).then(|| name.to_owned()).into_iter().collect();
            Image { id: name.into(), repo_tags: names(':'), repo_digests: names('@'), ..Image::default() }
        };
        let unused = ["nameless", "r/db:1", "r/web@1", "r/web:2", "r/web@3", "r/db:2", "r/web:4"].map(image);

        let removed: Vec<String> = select(unused.into()).into_iter().map(|image| image.id).collect();
        assert_eq!(removed, ["r/web:2", "r/web@1"]);
    }
}
