//! Rule 6: the owner pastes a way back after a later change, and then once more.

use super::advice;
use super::home::Home;
use super::plan::{Form, Regret};
use super::request::{AskedRows, Request};

impl Home {
    pub fn paste_after_later_change(&mut self, first: Regret, later: Regret) {
        let title_before = self.app().page.settings.title.clone();
        let mut way_back = None;
        self.without_fault(|home| {
            way_back = Some(home.make_change(first));
            home.make_change(later);
        });
        let (line, rows) = way_back.expect("a way back");
        let present = self.app().page.settings.clone();

        // Only the later edit of the same objects is a reason to refuse.
        let must_refuse = (first, later) == (Regret::Edit, Regret::Edit);
        let request = Request::new(format!("{line} --yes")).asking_for(rows);
        let outcome = self.perform(if must_refuse { request.refusable() } else { request });

        let mut expected = present.clone();
        if first == Regret::Edit && !must_refuse {
            expected.title = title_before;
        }
        let found = &self.app().page.settings;
        assert!(
            *found == expected || self.has_struck && *found == present,
            "rule 6: `{line}` has led to {found:?}"
        );
        if self.has_struck {
            return;
        }

        if must_refuse {
            let has_advice = !advice::commands(&outcome.printed).is_empty();
            assert!(
                !outcome.has_succeeded && has_advice,
                "rule 6: `{line}` should have refused, with advice"
            );
            return;
        }

        let instances = self.app().page.instances.clone();
        self.perform(Request::new(format!("{line} --yes")));
        let page = &self.app().page;
        assert_eq!(
            (&page.settings, &page.instances),
            (&expected, &instances),
            "rule 6: `{line}` has acted twice"
        );
    }

    /// Returns the printed way back, and the rows that it must leave.
    fn make_change(&mut self, change: Regret) -> (String, AskedRows) {
        if change == Regret::Restore {
            self.restore(Form::File, 0);
            let (line, rows) = self.app_mut().way_back.take().expect("rule 6: the restore names no way back");
            return (line, AskedRows::AtLeast(rows));
        }

        self.edit();
        let history = self.shell.run(&format!("isopod history -n {0} {0} --limit 1", self.app().name));
        let line = advice::commands(&history.printed).pop().expect("rule 6: the history names no way back");
        (line, AskedRows::Present)
    }
}
