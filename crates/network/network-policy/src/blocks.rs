//! Address ranges with exceptions.

use ipnet::IpNet;

/// What is left of `net` without `except`.
fn subtract(net: IpNet, except: &IpNet, out: &mut Vec<IpNet>) {
    if except.contains(&net) {
        return;
    }
    if !net.contains(except) {
        return out.push(net);
    }
    match net.subnets(net.prefix_len() + 1) {
        Ok(halves) => halves.for_each(|half| subtract(half, except, out)),
        Err(_) => out.push(net),
    }
}

/// The ranges that make up `cidr` without the `excepts`.
pub fn without(cidr: IpNet, excepts: &[IpNet]) -> Vec<IpNet> {
    let mut nets = vec![cidr.trunc()];
    for except in excepts {
        let mut left = vec![];
        nets.into_iter().for_each(|net| subtract(net, &except.trunc(), &mut left));
        nets = left;
    }
    nets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_cut_out() {
        for (cidr, excepts, want) in [
            ("10.0.0.0/8", "", "10.0.0.0/8"),
            ("10.0.0.7/8", "192.168.0.0/16", "10.0.0.0/8"),
            ("10.0.0.0/30", "10.0.0.1/32", "10.0.0.0/32 10.0.0.2/31"),
            ("10.0.0.0/30", "10.0.0.1/32 10.0.0.2/31", "10.0.0.0/32"),
            ("10.0.0.0/24", "10.0.0.0/16", ""),
            ("10.0.0.1/32", "10.0.0.1/32", ""),
            ("fd00::/64", "fd00::/65", "fd00::8000:0:0:0/65"),
            ("fd00::/64", "10.0.0.0/8", "fd00::/64"),
        ] {
            let excepts: Vec<IpNet> = excepts.split_whitespace().map(|e| e.parse().unwrap()).collect();
            let have: Vec<String> =
                without(cidr.parse().unwrap(), &excepts).iter().map(ToString::to_string).collect();
            assert_eq!(have.join(" "), want, "{cidr} without {excepts:?}");
        }
    }
}
