//! The text of `blixard task ls`.

use blixard_proto::api as proto;
use blixard_proto::state::TaskState;

use super::{Style, or_dash};
use crate::output::table::{Cell, Colour, render};

pub fn tasks(tasks: &[proto::Task], style: Style) -> String {
    let has_titles = tasks.iter().any(|task| !task.title.is_empty());
    let row = |task: &proto::Task| -> Vec<Cell> {
        let result = if task.exit.is_empty() { &task.reason } else { &task.exit };
        let again = if task.again.is_empty() { String::new() } else { format!(", retried as {}", task.again) };
        let mut row = vec![
            task.name.as_str().into(),
            Cell::new(task.state.as_str(), task_colour(task.state())),
            or_dash(&task.node).into(),
            style.since(task.since).into(),
            format!("{result}{again}").into(),
            task.command.join(" ").into(),
        ];
        if has_titles {
            row.insert(1, or_dash(&task.title).into());
        }
        row
    };
    let mut head = vec!["TASK", "STATE", "HOST", "AGE", "RESULT", "COMMAND"];
    if has_titles {
        head.insert(1, "NAME");
    }
    let rows: Vec<Vec<Cell>> = tasks.iter().map(row).collect();
    render(&head, &rows, style.coloured)
}

fn task_colour(state: Option<TaskState>) -> Colour {
    match state {
        Some(TaskState::Running | TaskState::Done) => Colour::Good,
        Some(TaskState::Failed) => Colour::Bad,
        Some(TaskState::Cancelled) => Colour::Faint,
        Some(TaskState::Pending | TaskState::Placed | TaskState::Skipped) | None => Colour::Waiting,
    }
}
