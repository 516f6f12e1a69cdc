//! What the headers of a request to the published console say, and the console's cookie. Pure.

use std::net::{IpAddr, Ipv6Addr};

use http::{HeaderMap, HeaderValue, header};

use crate::logins::IDLE_MAX;

/// With this prefix, a browser lets no other host set the cookie, and sends it to no other host.
const COOKIE: &str = "__Host-isopod-console";
/// The page adds this header. A page of another origin cannot, because the console allows no preflight request.
const OF_PAGE: &str = "x-isopod-console";

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

/// Whether the proxy has received the request over HTTPS, and for `host`. The port is free, for routers that forward
/// another.
pub fn is_https_for(headers: &HeaderMap, host: &str) -> bool {
    let given = text(headers, "host").unwrap_or_default();
    let name = given
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(given, |(name, _)| name);
    name.eq_ignore_ascii_case(host) && text(headers, "x-forwarded-proto") == Some("https")
}

/// Whether the console's own page has sent the request. `SameSite` does not settle that, because the tenants' hosts
/// usually belong to the same site.
pub fn is_from_page(headers: &HeaderMap) -> bool {
    let own = format!("https://{}", text(headers, "host").unwrap_or_default());
    text(headers, OF_PAGE) == Some("1")
        && headers.get_all(header::ORIGIN).iter().all(|origin| *origin == own)
        && headers.get_all("sec-fetch-site").iter().all(|site| site == "same-origin")
}

/// The secret of a link that the page presents. `Authorization` is left to a password that the proxy may ask for.
pub fn link_secret(headers: &HeaderMap) -> Option<&str> {
    text(headers, "x-isopod-link")
}

/// The value of the console's cookie. Other hosts of the site can add cookies with any bytes, which are skipped.
pub fn cookie(headers: &HeaderMap) -> Option<&str> {
    let all =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut own =
        all.filter_map(|pair| pair.trim_ascii().strip_prefix(COOKIE.as_bytes())?.strip_prefix(b"="));
    str::from_utf8(own.next().filter(|_| own.next().is_none())?).ok()
}

/// Sets the cookie, or extends its life.
pub fn set_cookie(headers: &mut HeaderMap, cookie: &str) {
    let line =
        format!("{COOKIE}={cookie}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax", IDLE_MAX.as_secs());
    headers.extend(HeaderValue::try_from(line).ok().map(|line| (header::SET_COOKIE, line)));
}

/// The client's address as the proxy has seen it. An IPv6 address stands for its /64, which one client can have.
pub fn client(headers: &HeaderMap) -> Option<IpAddr> {
    let last = text(headers, "x-forwarded-for")?.rsplit(',').next()?;
    Some(match last.trim().parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    })
}
