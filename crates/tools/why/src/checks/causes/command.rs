//! Programs that the runtime or a shell has failed to start.

use super::Subject;
use crate::chain::broken;
use crate::facts::Flow;
use crate::inputs;
use crate::json::Read;
use crate::kinds::SECRET;
use crate::words::between;

/// A command whose first item is a whole line, or an option.
pub fn not_a_program(subject: &Subject<'_>) -> Flow {
    let (mistake, fix) = match inputs::command(subject.spec).first() {
        _ if subject.symptom != "command-not-found" => return Ok(()),
        Some(first) if first.starts_with('-') => {
            ("begins with an option, not a program", "Put the program first.")
        }
        Some(first) if first.trim().contains(char::is_whitespace) => (
            "has the program and its arguments in one item",
            "Make each word an item, or use [sh, -c, 'the whole line'].",
        ),
        _ => return Ok(()),
    };
    let text = format!("The command of container {} {mistake}.", subject.name());
    subject.flaw("command-not-found", text).fix(fix).end()
}

/// A file that exists, and that the kernel refuses to execute.
pub fn not_executable(subject: &Subject<'_>) -> Flow {
    let has_wrong_format = subject.output.says(&["exec format error"]);
    let foreign = subject.report.image.as_ref().and_then(|image| image.foreign_architecture.as_ref());
    if let Some(other) = foreign.filter(|_| has_wrong_format) {
        let text = format!(
            "The image of container {} is built for {other}, which the node cannot execute.",
            subject.name()
        );
        return subject
            .flaw("wrong-architecture", text)
            .fix("Use an image for the node's architecture.")
            .end();
    }

    for (path, file) in subject.inputs.files() {
        let lacks_interpreter = subject.output.names(&format!("exec {path}: no such file"));
        let (cause, mistake, fix) =
            match file.content.strip_prefix("#!").and_then(|rest| rest.split('\n').next()) {
                Some(line) if lacks_interpreter && line.ends_with('\r') => (
                    "line-endings",
                    "has Windows line endings (CRLF)".to_owned(),
                    "Save it with LF line endings.",
                ),
                Some(line) if lacks_interpreter && file.origin.kind != SECRET.name => (
                    "script",
                    format!("needs the interpreter {line}, which the image lacks"),
                    "Correct its #! line, or use an image that has it.",
                ),
                None if has_wrong_format && subject.output.names(&path) => {
                    ("script", "does not begin with a #! line".to_owned(), "Make #!/bin/sh its first line.")
                }
                _ => continue,
            };
        return broken(cause, file.origin.clone(), format!("{path}, from {}, {mistake}.", file.origin))
            .fix(fix)
            .end();
    }
    Ok(())
}

/// The program that the last error calls missing. A script goes on after such an error, unless it exits with 127.
fn missing_program<'s>(subject: &'s Subject<'_>) -> Option<&'s str> {
    let line = subject.output.complaints.first().filter(|line| line.contains("not found"))?;
    let code = subject
        .status
        .maybe_int("state.terminated.exitCode")
        .or(subject.status.maybe_int("lastState.terminated.exitCode"));
    let of_shell = line.strip_suffix(": not found").or(line.strip_suffix(": command not found"));

    let program = between(line, "exec: \"", "\"")
        .or_else(|| of_shell.filter(|_| code == Some(127))?.rsplit(": ").next());
    program.filter(|program| !program.is_empty() && !program.contains(['/', ' ', '\r']))
}

/// A program that is not found by its bare name.
pub fn not_found(subject: &Subject<'_>) -> Flow {
    let Some(program) = missing_program(subject) else { return Ok(()) };
    let name = subject.name();
    let program = subject.inputs.redact(program);
    let covering = ["/bin", "/usr/bin", "/usr/local/bin"]
        .into_iter()
        .find_map(|directory| subject.inputs.mount_at(directory));
    let path = subject
        .inputs
        .variable("PATH")
        .filter(|path| !path.text().split(':').any(|directory| directory == "/bin"));

    let step = match (covering, path) {
        (_, Some(path)) => {
            let text = format!(
                "Container {name} does not find {program}: its {} replaces the image's PATH, and lacks /bin.",
                path.title()
            );
            subject
                .flaw("path-replaced", text)
                .fix("List all directories: $PATH and $(PATH) do not stand for the image's value.")
        }
        (Some(mount), _) => {
            let text = format!(
                "Container {name} does not find {program}: {} hides the image's {}.",
                mount.title(),
                mount.path()
            );
            subject
                .flaw("hidden-by-volume", text)
                .fix("Mount it elsewhere. Single files can be mounted with subPath.")
        }
        _ if subject.symptom == "command-not-found" => return Ok(()),
        _ => {
            let text = format!(
                "Container {name} calls {program}, which is not on the PATH of image {}.",
                subject.spec.text("image")
            );
            subject
                .flaw("command-not-found", text)
                .fix("Use a program that the image has, or an image that has this one.")
        }
    };
    step.end()
}
