//! Applies stabilization, rate limits and min/max bounds to the replica count that metrics propose. Pure.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// Without `spec.behavior`, one scale-up is limited to double the size or this count, whichever is larger.
const UP_LEAST: i32 = 4;

/// An autoscaler's recent recommendations and scale events.
#[derive(Clone, Debug, Default)]
pub struct History {
    recommendations: Vec<(Timestamp, i32)>,
    /// Scale-up events: time and replicas added.
    grown: Vec<(Timestamp, i32)>,
    shrunk: Vec<(Timestamp, i32)>,
}

/// The current replica count and its bounds.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub current: i32,
    pub min: i32,
    pub max: i32,
}

/// A reason and a message, as conditions have them.
pub type ConditionReason = (&'static str, &'static str);

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcome {
    pub replicas: i32,
    pub able_to_scale: ConditionReason,
    pub limited: bool,
    pub limit: ConditionReason,
}

const READY: ConditionReason = ("ReadyForNewScale", "recommended size matches current size");
const DOWN_STABILIZED: ConditionReason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const UP_STABILIZED: ConditionReason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const WITHIN_RANGE: ConditionReason =
    ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_FEW: ConditionReason =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_MANY: ConditionReason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const UP_LIMIT: ConditionReason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const DOWN_LIMIT: ConditionReason =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

/// One direction's rules with their defaults.
struct Rules {
    window: SignedDuration,
    select: String,
    policies: Vec<HPAScalingPolicy>,
}

impl Rules {
    fn new(rules: Option<&HPAScalingRules>, window: SignedDuration, policies: &[(&str, i32)]) -> Rules {
        let given = rules.and_then(|r| r.policies.clone()).filter(|p| !p.is_empty());
        let policy = |(type_, value): &(&str, i32)| HPAScalingPolicy {
            type_: (*type_).to_owned(),
            value: *value,
            period_seconds: 15,
        };
        Rules {
            window: rules
                .and_then(|r| r.stabilization_window_seconds)
                .map_or(window, |s| SignedDuration::from_secs(s.into())),
            select: rules.and_then(|r| r.select_policy.clone()).unwrap_or_else(|| "Max".into()),
            policies: given.unwrap_or_else(|| policies.iter().map(policy).collect()),
        }
    }

    fn up(behavior: &HorizontalPodAutoscalerBehavior) -> Rules {
        let policies = [("Pods", 4), ("Percent", 100)];
        Rules::new(behavior.scale_up.as_ref(), SignedDuration::ZERO, &policies)
    }

    fn down(behavior: &HorizontalPodAutoscalerBehavior, window: SignedDuration) -> Rules {
        Rules::new(behavior.scale_down.as_ref(), window, &[("Percent", 100)])
    }

    fn longest_period(&self) -> SignedDuration {
        SignedDuration::from_secs(self.policies.iter().map(|p| p.period_seconds).max().unwrap_or(0).into())
    }
}

impl History {
    /// After a controller start, seeds the recommendations with the current replica count.
    pub fn begin(&mut self, current: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
    }

    /// The replica count to set when metrics propose `desired`. `window` is the scale-down stabilization window
    /// unless the behavior sets one.
    pub fn normalize(
        &mut self,
        desired: i32,
        bounds: Bounds,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        window: SignedDuration,
        now: Timestamp,
    ) -> Outcome {
        let (stable, reason, (replicas, limit)) = match behavior {
            None => {
                let stable = self.recent(now - window).fold(desired, i32::max);
                self.remember(desired, now - window, now);
                (stable, DOWN_STABILIZED, within(stable, bounds))
            }
            Some(behavior) => {
                let (up, down) = (Rules::up(behavior), Rules::down(behavior, window));
                let lowest = self.recent(now - up.window).fold(desired, i32::min);
                let highest = self.recent(now - down.window).fold(desired, i32::max);
                let stable = bounds.current.max(lowest).min(highest);
                self.remember(desired, now - up.window.max(down.window), now);
                let reason = if desired >= bounds.current { UP_STABILIZED } else { DOWN_STABILIZED };
                (stable, reason, self.at_rate(stable, bounds, &up, &down, now))
            }
        };
        // A workload that was scaled to zero is below a minimum that has been raised since.
        let replicas = replicas.max(bounds.min);
        Outcome {
            replicas,
            able_to_scale: if stable == desired { READY } else { reason },
            limited: replicas != stable,
            limit,
        }
    }

    fn recent(&self, after: Timestamp) -> impl Iterator<Item = i32> + '_ {
        self.recommendations.iter().filter(move |(at, _)| *at > after).map(|(_, replicas)| *replicas)
    }

    fn remember(&mut self, desired: i32, forget_before: Timestamp, now: Timestamp) {
        self.recommendations.retain(|(at, _)| *at >= forget_before);
        self.recommendations.push((now, desired));
    }

    /// Records a scale event.
    pub fn scaled(
        &mut self,
        from: i32,
        to: i32,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        now: Timestamp,
    ) {
        let Some(behavior) = behavior else { return };
        let (changes, rules) = match to > from {
            true => (&mut self.grown, Rules::up(behavior)),
            false => (&mut self.shrunk, Rules::down(behavior, SignedDuration::ZERO)),
        };
        changes.retain(|(at, _)| *at >= now - rules.longest_period());
        changes.push((now, (to - from).abs()));
    }

    fn at_rate(
        &self,
        desired: i32,
        bounds: Bounds,
        up: &Rules,
        down: &Rules,
        now: Timestamp,
    ) -> (i32, ConditionReason) {
        let Bounds { current, min, max } = bounds;
        if desired > current {
            let limit = self.limit(current, up, true, now).max(current);
            let (most, why) = if max > limit { (limit, UP_LIMIT) } else { (max, TOO_MANY) };
            if desired > most {
                return (most, why);
            }
        } else if desired < current {
            let limit = self.limit(current, down, false, now).min(current);
            let (least, why) = if min < limit { (limit, DOWN_LIMIT) } else { (min, TOO_FEW) };
            if desired < least {
                return (least, why);
            }
        }
        (desired, WITHIN_RANGE)
    }

    /// The replica limit that the scaling policies allow from `current`.
    fn limit(&self, current: i32, rules: &Rules, up: bool, now: Timestamp) -> i32 {
        if rules.select == "Disabled" {
            return current;
        }
        let changed = |changes: &[(Timestamp, i32)], seconds: i32| -> i32 {
            let after = now - SignedDuration::from_secs(seconds.into());
            changes.iter().filter(|(at, _)| *at > after).map(|(_, n)| *n).sum()
        };
        let proposals = rules.policies.iter().map(|policy| {
            let period = policy.period_seconds;
            let before = current - changed(&self.grown, period) + changed(&self.shrunk, period);
            let share = f64::from(policy.value) / 100.0;
            match (policy.type_.as_str(), up) {
                ("Percent", true) => (f64::from(before) * (1.0 + share)).ceil() as i32,
                ("Percent", false) => (f64::from(before) * (1.0 - share)) as i32,
                (_, true) => before.saturating_add(policy.value),
                (_, false) => before.saturating_sub(policy.value),
            }
        });
        // The greatest change is the highest size on the way up and the lowest on the way down.
        let limit = if (rules.select == "Min") == up { proposals.min() } else { proposals.max() };
        limit.unwrap_or(current)
    }
}

fn within(desired: i32, bounds: Bounds) -> (i32, ConditionReason) {
    let rate = bounds.current.saturating_mul(2).max(UP_LEAST);
    let (most, why) = if bounds.max > rate { (rate, UP_LIMIT) } else { (bounds.max, TOO_MANY) };
    match desired {
        d if d < bounds.min => (bounds.min, TOO_FEW),
        d if d > most => (most, why),
        d => (d, WITHIN_RANGE),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn behavior(value: Value) -> Option<HorizontalPodAutoscalerBehavior> {
        (!value.is_null()).then(|| apimachinery::object::typed(&value).unwrap())
    }

    const FIVE_MINUTES: SignedDuration = SignedDuration::from_secs(300);

    #[test]
    fn replicas_are_limited_by_bounds_and_scaling_policies() {
        let pods = |n: i32, seconds: i32| json!({"type": "Pods", "value": n, "periodSeconds": seconds});
        let percent = |n: i32, seconds: i32| json!({"type": "Percent", "value": n, "periodSeconds": seconds});
        let up = |policies: Value, select: &str| json!({"scaleUp": {"policies": policies, "selectPolicy": select}});
        let down = |policies: Value, select: &str| json!({"scaleDown": {"policies": policies, "selectPolicy": select, "stabilizationWindowSeconds": 0}});
        for (what, rules, current, desired, want, reason) in [
            ("as wished", json!(null), 3, 5, 5, "DesiredWithinRange"),
            ("too many", json!(null), 30, 70, 50, "TooManyReplicas"),
            ("at most doubled", json!(null), 5, 40, 10, "ScaleUpLimit"),
            ("or up to four", json!(null), 1, 40, 4, "ScaleUpLimit"),
            ("too few", json!(null), 3, 0, 2, "TooFewReplicas"),
            ("default behavior adds four", json!({}), 1, 40, 5, "ScaleUpLimit"),
            ("or doubles", json!({}), 10, 40, 20, "ScaleUpLimit"),
            ("by pods", up(json!([pods(2, 60)]), "Max"), 5, 40, 7, "ScaleUpLimit"),
            ("by percent, rounded up", up(json!([percent(10, 60)]), "Max"), 5, 40, 6, "ScaleUpLimit"),
            (
                "the smaller change",
                up(json!([pods(2, 60), percent(100, 60)]), "Min"),
                5,
                40,
                7,
                "ScaleUpLimit",
            ),
            ("not at all", up(json!([pods(2, 60)]), "Disabled"), 5, 40, 5, "ScaleUpLimit"),
            ("down by pods", down(json!([pods(2, 60)]), "Max"), 20, 5, 18, "ScaleDownLimit"),
            ("down by percent", down(json!([percent(25, 60)]), "Max"), 10, 2, 7, "ScaleDownLimit"),
            (
                "down the smaller change",
                down(json!([pods(1, 60), percent(50, 60)]), "Min"),
                10,
                2,
                9,
                "ScaleDownLimit",
            ),
            ("never down", down(json!([pods(1, 60)]), "Disabled"), 10, 2, 10, "ScaleDownLimit"),
        ] {
            let bounds = Bounds { current, min: 2, max: 50 };
            let window = SignedDuration::ZERO;
            let got = History::default().normalize(desired, bounds, behavior(rules).as_ref(), window, at(0));
            assert_eq!((got.replicas, got.limit.0), (want, reason), "{what}");
            assert_eq!(got.limited, want != desired, "{what}");
        }
    }

    #[test]
    fn scale_down_is_stabilized() {
        for rules in [json!(null), json!({})] {
            let rules = behavior(rules);
            let mut history = History::default();
            let mut step = |seconds: i64, current: i32, desired: i32| {
                let bounds = Bounds { current, min: 1, max: 50 };
                let got = history.normalize(desired, bounds, rules.as_ref(), FIVE_MINUTES, at(seconds));
                (got.replicas, got.able_to_scale.0)
            };
            assert_eq!(step(0, 10, 10), (10, "ReadyForNewScale"));
            assert_eq!(step(60, 10, 6), (10, "ScaleDownStabilized"));
            assert_eq!(step(301, 10, 3), (6, "ScaleDownStabilized"));
            assert_eq!(step(700, 6, 3), (3, "ReadyForNewScale"));
        }
    }

    #[test]
    fn scale_up_can_be_stabilized() {
        let rules = behavior(json!({"scaleUp": {"stabilizationWindowSeconds": 60}}));
        let mut history = History::default();
        history.begin(2, at(0));
        let bounds = Bounds { current: 2, min: 1, max: 50 };
        let mut step = |seconds| {
            let got = history.normalize(5, bounds, rules.as_ref(), FIVE_MINUTES, at(seconds));
            (got.replicas, got.able_to_scale.0)
        };
        assert_eq!(step(30), (2, "ScaleUpStabilized"));
        assert_eq!(step(61), (5, "ReadyForNewScale"));
    }

    #[test]
    fn policies_count_scale_events_within_their_period() {
        let rules =
            behavior(json!({"scaleUp": {"policies": [{"type": "Pods", "value": 4, "periodSeconds": 60}]}}));
        let mut history = History::default();
        history.scaled(2, 5, rules.as_ref(), at(0));
        let mut step = |seconds| {
            let bounds = Bounds { current: 5, min: 1, max: 50 };
            history.normalize(20, bounds, rules.as_ref(), FIVE_MINUTES, at(seconds)).replicas
        };
        assert_eq!(step(30), 6);
        assert_eq!(step(61), 9);
    }

    #[test]
    fn a_workload_at_zero_returns_to_a_raised_minimum() {
        for (rules, desired) in [(json!(null), 0), (json!({}), 0), (json!({}), 1), (json!(null), 9)] {
            let bounds = Bounds { current: 0, min: 6, max: 50 };
            let rules = behavior(rules);
            let got = History::default().normalize(desired, bounds, rules.as_ref(), FIVE_MINUTES, at(0));
            assert_eq!(got.replicas, 6, "{rules:?} {desired}");
        }
    }
}
