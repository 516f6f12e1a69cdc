//! The part of the status about background tasks.

use membership::tasks::Task;

use super::print_section;

pub fn print(tasks: &[Task], is_verbose: bool) {
    print_section("tasks", tasks.iter().filter(|task| is_verbose || task.error.is_some()).map(describe));
}

fn describe(task: &Task) -> String {
    let place = task.server.as_ref().map(|server| format!(" on {server}")).unwrap_or_default();
    let success = task.last_success.map(|time| format!("last succeeded {}", time.strftime("%F %R UTC")));
    let failure =
        task.error.as_ref().map(|error| format!("FAILED: {}", error.lines().next().unwrap_or_default()));

    let parts = Vec::from_iter(success.into_iter().chain(failure));
    let outcome = if parts.is_empty() { "nothing to do yet".to_owned() } else { parts.join("; ") };
    format!("{}{place}: {outcome}", task.name)
}
