use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn open(dir: &tempfile::TempDir) -> Trash {
    Trash::new(dir.path().to_owned(), 3 * HOUR)
}

fn write(trash: &Trash, path: &str, content: &str) {
    let path = trash.volumes_dir().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn delete(trash: &Trash, name: &str, content: &str) {
    write(trash, &format!("{name}/file"), content);
    trash.put(name).unwrap();
}

fn restore(trash: &Trash, name: &str) -> Option<String> {
    Some(fs::read_to_string(trash.restore(name).unwrap()?.join("file")).unwrap())
}

fn names(trash: &Trash) -> Vec<String> {
    trash.entries().unwrap().into_iter().map(|entry| entry.name).collect()
}

#[test]
fn a_restore_takes_the_latest_deletion_and_overwrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let trash = open(&dir);
    let name = "v".repeat(255);
    for round in 1..=10 {
        delete(&trash, &name, &round.to_string());
    }
    trash.put(&name).unwrap();
    assert!(directories::list(dir.path()).unwrap().is_empty());

    for _ in 0..2 {
        assert_eq!(restore(&trash, &name).unwrap(), "10");
    }
    assert_eq!(names(&trash).len(), 9);
    assert_eq!(restore(&trash, "other"), None);
    assert!(trash.restore(".trash").is_err() && trash.put("..").is_err());
}

#[test]
fn a_volume_ages_by_running_time_across_restarts_whatever_the_date() {
    let dir = tempfile::tempdir().unwrap();
    let trash = open(&dir);
    // The stored format, as a machine without a clock writes it.
    write(&trash, ".trash/1/v/file", "rows");
    write(
        &trash,
        ".trash/1/.record.json",
        r#"{"deleted":"1970-01-01T00:01:00Z","keptSeconds":3600,"bytes":7}"#,
    );
    let start = Instant::now();
    trash.expire(start).unwrap();
    trash.expire(start + HOUR).unwrap();
    assert_eq!(trash.bytes(&trash.entries().unwrap()[0]), 7);

    let restarted = open(&dir);
    restarted.expire(start).unwrap();
    let second = Duration::from_secs(1);
    assert_eq!(restarted.expire(start + HOUR - second).unwrap(), Some(second));
    assert_eq!(restarted.expire(start + HOUR).unwrap(), None);
    assert!(mounts::entries(&dir.path().join(DIRECTORY)).unwrap().is_empty());
}

#[test]
fn after_a_crash_whole_volumes_are_kept_and_half_erased_ones_are_not_offered() {
    let dir = tempfile::tempdir().unwrap();
    let trash = open(&dir);
    for path in ["1.erasing/half/file", "2/.record.json", "3/whole/file", "3/.record.json", "notes/file"] {
        write(&trash, &format!(".trash/{path}"), "rows");
    }
    assert_eq!(restore(&trash, "half"), None);

    trash.expire(Instant::now()).unwrap();
    assert_eq!(directories::list(&dir.path().join(DIRECTORY)).unwrap(), ["3", "notes"]);
    assert_eq!(restore(&trash, "whole").unwrap(), "rows");
}

#[test]
fn an_erasure_spares_a_volume_that_was_restored_and_deleted_again_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let trash = open(&dir);
    delete(&trash, "v", "rows");
    let stale = trash.entries().unwrap().remove(0);
    restore(&trash, "v").unwrap();
    trash.remove_leftovers().unwrap();
    trash.put("v").unwrap();

    assert!(!trash.erase(&stale).unwrap());
    assert_eq!(names(&trash), ["v"]);
}

#[test]
fn without_retention_a_volume_is_erased_at_once() {
    let dir = tempfile::tempdir().unwrap();
    delete(&Trash::new(dir.path().to_owned(), Duration::ZERO), "v", "rows");
    assert!(mounts::entries(dir.path()).unwrap().is_empty());
}
