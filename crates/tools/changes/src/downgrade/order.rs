//! What the names of two images say about which is the older. Pure.

use std::cmp::Ordering;

use application::compose::LOCAL_PREFIX;
use application::image_version::Labels;
use application::newer_tags;
use image_name::ImageName;

/// Whether the tag of `image` is a lower version than the tag of `other`, in the same repository.
pub fn is_lower_version(image: &str, other: &str) -> bool {
    by_version(image, other) == Some(Ordering::Less)
}

/// Whether two references may mean one image. A tag without a digest may mean any image that had this tag.
pub(super) fn is_same(one: &str, other: &str) -> bool {
    let (one, other) = (ImageName::new(one), ImageName::new(other));
    match one.digest().zip(other.digest()) {
        Some((own, theirs)) => own == theirs,
        None => {
            is_same_repository(one, other) && one.tag().unwrap_or("latest") == other.tag().unwrap_or("latest")
        }
    }
}

/// Orders two images by the versions in their tags. `None` unless these are different versions of the same form, in the
/// same repository.
pub(super) fn by_version(one: &str, other: &str) -> Option<Ordering> {
    let (one, other) = (ImageName::new(one), ImageName::new(other));
    let order = match one
        .repository()
        .strip_prefix(LOCAL_PREFIX)
        .zip(other.repository().strip_prefix(LOCAL_PREFIX))
    {
        Some((own, theirs)) => by_numbers(own, theirs)?,
        None if is_same_repository(one, other) => newer_tags::compare(one.tag()?, other.tag()?)?,
        None => return None,
    };
    order.is_ne().then_some(order)
}

/// Orders two images of one repository whose tags differ in form, as `latest` and `1.2` do, by the numbers in their
/// version labels or else their tags. Major versions that are far apart say nothing, because one of them may be a date,
/// or the label of a base image.
pub(super) fn by_release(labels: &Labels, one: &str, other: &str) -> Option<Ordering> {
    let release = |image: &str| numbers_of(labels.version_of(image).or(ImageName::new(image).tag())?);
    let (own, theirs) = (release(one)?, release(other)?);
    if own[0].abs_diff(theirs[0]) > 1 || !is_same_repository(ImageName::new(one), ImageName::new(other)) {
        return None;
    }

    own.iter().zip(&theirs).map(|(own, theirs)| own.cmp(theirs)).find(|order| order.is_ne())
}

/// The numbers with which a version such as `v1.27.3-alpine` begins. There is at least one.
fn numbers_of(version: &str) -> Option<Vec<u64>> {
    let dotted = version.trim_start_matches('v').split(['-', '_', '+']).next()?;
    dotted.split('.').map(|number| number.parse().ok()).collect()
}

fn is_same_repository(one: ImageName<'_>, other: ImageName<'_>) -> bool {
    one.registry() == other.registry() && one.path() == other.path()
}

/// Orders the repositories of two images that Compose has pinned on the node. Such a name, like `blog/site-1-4-0`, is
/// made from the name and tag in the Compose file. `None` unless the names differ only in numbers.
fn by_numbers(one: &str, other: &str) -> Option<Ordering> {
    if one.split('-').count() != other.split('-').count() {
        return None;
    }

    let mut order = Ordering::Equal;
    for (own, theirs) in one.split('-').zip(other.split('-')).filter(|(own, theirs)| own != theirs) {
        let [own, theirs] = [own, theirs].map(|part| part.trim_start_matches('v').parse::<u64>().ok());
        order = order.then(own?.cmp(&theirs?));
    }
    Some(order)
}
