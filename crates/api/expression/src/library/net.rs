//! Addresses, networks and URLs.

use std::net::IpAddr;

use apimachinery::url::Url;

use super::strings_of;
use crate::value::{Error, Value, fail};

pub fn call<'a>(function: &str, args: &[Value<'a>]) -> Option<Result<Value<'a>, Error>> {
    Some(match (function, args) {
        ("ip", [Value::String(s)]) => parse_ip(s).map(Value::Ip),
        ("ip", [Value::Cidr(ip, _)]) => Ok(Value::Ip(*ip)),
        ("isIP", [Value::String(s)]) => Ok(Value::Bool(parse_ip(s).is_ok())),
        ("ip.isCanonical", [Value::String(s)]) => parse_ip(s).map(|ip| Value::Bool(ip.to_string() == **s)),
        ("family", [Value::Ip(ip)]) => Ok(Value::Int(if ip.is_ipv4() { 4 } else { 6 })),
        ("isUnspecified", [Value::Ip(ip)]) => Ok(Value::Bool(ip.is_unspecified())),
        ("isLoopback", [Value::Ip(ip)]) => Ok(Value::Bool(ip.is_loopback())),
        ("isLinkLocalMulticast", [Value::Ip(ip)]) => Ok(Value::Bool(is_link_local_multicast(ip))),
        ("isLinkLocalUnicast", [Value::Ip(ip)]) => Ok(Value::Bool(is_link_local_unicast(ip))),
        ("isGlobalUnicast", [Value::Ip(ip)]) => Ok(Value::Bool(is_global_unicast(ip))),
        ("cidr", [Value::String(s)]) => {
            let parsed = parse_cidr(s).or_else(|why| {
                fail(format!("network address parse error during conversion from string: {why}"))
            });
            parsed.map(|(ip, bits)| Value::Cidr(ip, bits))
        }
        ("isCIDR", [Value::String(s)]) => Ok(Value::Bool(parse_cidr(s).is_ok())),
        ("containsIP", [Value::Cidr(net, bits), Value::String(s)]) => {
            parse_ip(s).map(|ip| Value::Bool(contains(net, *bits, &ip)))
        }
        ("containsIP", [Value::Cidr(net, bits), Value::Ip(ip)]) => Ok(Value::Bool(contains(net, *bits, ip))),
        ("containsCIDR", [Value::Cidr(net, bits), other]) => {
            let other = match other {
                Value::Cidr(ip, bits) => Ok((*ip, *bits)),
                Value::String(s) => parse_cidr(s).or_else(|why| {
                    fail(format!("network address parse error during conversion from string: {why}"))
                }),
                _ => return None,
            };
            other.map(|(ip, inner)| Value::Bool(inner >= *bits && contains(net, *bits, &ip)))
        }
        ("prefixLength", [Value::Cidr(_, bits)]) => Ok(Value::Int(i64::from(*bits))),
        ("masked", [Value::Cidr(ip, bits)]) => Ok(Value::Cidr(masked(ip, *bits), *bits)),
        ("url", [Value::String(s)]) => match Url::parse(s) {
            Ok(url) => Ok(Value::Url(url.into())),
            Err(why) => fail(format!("URL parse error during conversion from string: {why}")),
        },
        ("isURL", [Value::String(s)]) => Ok(Value::Bool(Url::parse(s).is_ok())),
        ("getScheme", [Value::Url(u)]) => Ok(u.scheme.clone().into()),
        ("getHost", [Value::Url(u)]) => Ok(u.host.clone().into()),
        ("getHostname", [Value::Url(u)]) => Ok(u.hostname().to_owned().into()),
        ("getPort", [Value::Url(u)]) => Ok(u.port().to_owned().into()),
        ("getEscapedPath", [Value::Url(u)]) => Ok(u.path.clone().into()),
        ("getQuery", [Value::Url(u)]) => Ok(query(u)),
        _ => return None,
    })
}

fn parse_ip(text: &str) -> Result<IpAddr, Error> {
    let quoted = || apimachinery::status::quote(text);
    let bare = text.split_once('%').map_or(text, |(ip, _)| ip);
    let Ok(ip) = bare.parse::<IpAddr>() else {
        return fail(format!(
            "IP Address {q} parse error during conversion from string: ParseAddr({q}): unable to parse IP",
            q = quoted()
        ));
    };
    if bare.len() != text.len() {
        return fail(format!("IP address {} with zone value is not allowed", quoted()));
    }
    if matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some()) {
        return fail(format!("IPv4-mapped IPv6 address {} is not allowed", quoted()));
    }
    Ok(ip)
}

fn parse_cidr(text: &str) -> Result<(IpAddr, u8), Error> {
    let quoted = || apimachinery::status::quote(text);
    let bad = |why: &str| {
        fail(format!(
            "network address parse error during conversion from string: netip.ParsePrefix({}): {why}",
            quoted()
        ))
    };
    let Some((ip, bits)) = text.rsplit_once('/') else { return bad("no '/'") };
    let Ok(ip) = ip.parse::<IpAddr>() else { return bad(&format!("ParseAddr({ip:?}): unable to parse IP")) };
    let most = if ip.is_ipv4() { 32 } else { 128 };
    let plain = !bits.is_empty()
        && bits.bytes().all(|b| b.is_ascii_digit())
        && (bits.len() == 1 || !bits.starts_with('0'));
    let parsed = bits.parse::<u8>().ok().filter(|b| plain && *b <= most);
    let Some(bits) = parsed else { return bad(&format!("bad bits after slash: {bits:?}")) };
    if matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some()) {
        return fail(format!("IPv4-mapped IPv6 address {} is not allowed", quoted()));
    }
    Ok((ip, bits))
}

fn number(ip: &IpAddr) -> (u128, u32) {
    match ip {
        IpAddr::V4(ip) => (u128::from(u32::from(*ip)), 32),
        IpAddr::V6(ip) => (u128::from(*ip), 128),
    }
}

fn contains(net: &IpAddr, bits: u8, ip: &IpAddr) -> bool {
    let ((a, width), (b, other)) = (number(net), number(ip));
    let shift = width - u32::from(bits);
    width == other && a.checked_shr(shift).unwrap_or(0) == b.checked_shr(shift).unwrap_or(0)
}

fn masked(ip: &IpAddr, bits: u8) -> IpAddr {
    let (n, width) = number(ip);
    let shift = width - u32::from(bits);
    let kept = n.checked_shr(shift).unwrap_or(0).checked_shl(shift).unwrap_or(0);
    match ip {
        IpAddr::V4(_) => IpAddr::V4((kept as u32).into()),
        IpAddr::V6(_) => IpAddr::V6(kept.into()),
    }
}

fn is_link_local_multicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.segments()[0] & 0xffc0 == 0xfe80,
    }
}

fn is_global_unicast(ip: &IpAddr) -> bool {
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    !broadcast
        && !ip.is_unspecified()
        && !ip.is_loopback()
        && !ip.is_multicast()
        && !is_link_local_unicast(ip)
}

fn query<'a>(url: &Url) -> Value<'a> {
    let mut entries: Vec<(String, Vec<String>)> = Vec::new();
    for (key, value) in form_urlencoded::parse(url.raw_query.as_bytes()) {
        match entries.iter_mut().find(|(k, _)| *k == key) {
            Some((_, values)) => values.push(value.into_owned()),
            None => entries.push((key.into_owned(), vec![value.into_owned()])),
        }
    }
    Value::map(entries.into_iter().map(|(k, v)| (k.into(), strings_of(v))).collect())
}
