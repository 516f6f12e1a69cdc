//! The subject of a certificate or request, which names a user and their groups.

use crate::Error;
use crate::der::{self, Element, oid, sequence, tlv};

const COMMON_NAME: u8 = 3;
const SERIAL_NUMBER: u8 = 5;
const ORGANIZATION: u8 = 10;
/// The attributes below 2.5.4 that a signer copies, in the order in which Go writes them: country, province, locality,
/// street, postal code, organization, unit, common name, serial number.
const COPIED: [u8; 9] = [6, 8, 7, 9, 17, ORGANIZATION, 11, COMMON_NAME, SERIAL_NUMBER];
/// Kubernetes' attribute for a user's UID.
const UID: &[u64] = &[1, 3, 6, 1, 4, 1, 57683, 2];

const NUMERIC_STRING: u8 = 0x12;
const T61_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const BMP_STRING: u8 = 0x1e;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// Those of [`COPIED`], in the order of the name.
    attributes: Vec<(u8, String)>,
    uids: Vec<String>,
}

impl Subject {
    /// The subject of a certificate in DER. Says nothing about whether to trust it.
    pub fn of_certificate(certificate: &[u8]) -> Result<Subject, Error> {
        Subject::parse(crate::chain::parsed(certificate)?.subject().as_raw())
    }

    pub(crate) fn parse(name: &[u8]) -> Result<Subject, Error> {
        const WHAT: &str = "subject";
        let (mut subject, uid) = (Subject::default(), oid(UID));
        for set in Element::only(name, WHAT)?.parts(der::SEQUENCE, WHAT)? {
            for attribute in set.parts(der::SET, WHAT)? {
                let [id, value] = attribute.parts(der::SEQUENCE, WHAT)?[..] else {
                    return Err(Error::Malformed(WHAT));
                };
                let text = || text(value).ok_or(Error::Malformed("text in the subject"));
                match id.whole {
                    [der::OID, 3, 0x55, 4, arc] if COPIED.contains(arc) => {
                        subject.attributes.push((*arc, text()?))
                    }
                    id if id == uid => subject.uids.push(text()?),
                    _ => {}
                }
            }
        }
        Ok(subject)
    }

    fn values(&self, wanted: u8) -> impl Iterator<Item = &str> {
        self.attributes.iter().filter(move |(arc, _)| *arc == wanted).map(|(_, text)| text.as_str())
    }

    /// The user's name: the last of several, and empty if there is none.
    pub fn common_name(&self) -> &str {
        self.values(COMMON_NAME).last().unwrap_or_default()
    }

    /// The user's groups.
    pub fn organizations(&self) -> impl Iterator<Item = &str> {
        self.values(ORGANIZATION)
    }

    /// The user's UID, empty if there is none. Several, or an empty one, are an error.
    pub fn uid(&self) -> Result<&str, Error> {
        match &self.uids[..] {
            [] => Ok(""),
            [uid] if !uid.is_empty() => Ok(uid),
            _ => Err(Error::Malformed("UID in the subject")),
        }
    }

    pub(crate) fn ambiguity(&self) -> Option<&'static str> {
        if self.values(COMMON_NAME).count() > 1 {
            return Some("the subject has several common names");
        }
        (!self.uids.is_empty()).then_some("the subject has a UID")
    }

    /// The name for a certificate issued to this subject. As with upstream's signer, it has one common name and neither
    /// a UID nor unknown attributes: nobody has checked those.
    pub fn issued(&self) -> Vec<u8> {
        let mut name = Vec::new();
        for arc in COPIED {
            let mut values: Vec<&str> = self.values(arc).collect();
            if matches!(arc, COMMON_NAME | SERIAL_NUMBER) {
                values = values.pop().into_iter().filter(|text| !text.is_empty()).collect();
            }
            for text in values {
                let printable = |b: u8| b.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&b);
                let tag = if text.bytes().all(printable) { der::PRINTABLE_STRING } else { der::UTF8_STRING };
                let attribute = sequence(&[&oid(&[2, 5, 4, arc.into()]), &tlv(tag, text.as_bytes())]);
                name.extend(tlv(der::SET, &attribute));
            }
        }
        tlv(der::SEQUENCE, &name)
    }
}

/// The text of any of the string types that Go reads.
fn text(value: Element<'_>) -> Option<String> {
    let bytes = value.content;
    match value.tag {
        der::UTF8_STRING => String::from_utf8(bytes.to_vec()).ok(),
        der::PRINTABLE_STRING | IA5_STRING | NUMERIC_STRING if !bytes.is_ascii() => None,
        der::PRINTABLE_STRING | IA5_STRING | NUMERIC_STRING | T61_STRING => {
            Some(bytes.iter().copied().map(char::from).collect())
        }
        BMP_STRING if bytes.len().is_multiple_of(2) => {
            let units = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).chunks(2);
            units.map(|unit| char::from_u32(u32::from(unit[0]) << 8 | u32::from(unit[1]))).collect()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{attribute, name};

    fn utf8(arc: u8, text: &str) -> Vec<u8> {
        attribute(arc, der::UTF8_STRING, text.as_bytes())
    }

    #[test]
    fn names_are_read_in_every_form_that_go_reads() {
        let (a, b, group) = (utf8(3, "a"), utf8(3, "b"), utf8(10, "g"));
        for (sets, want) in [
            (vec![a.clone(), group.clone()], Some(("a", "g"))),
            (vec![a.clone(), b.clone()], Some(("b", ""))),
            (vec![[a.clone(), group.clone(), b, utf8(10, "h")].concat()], Some(("b", "g h"))),
            (vec![a.clone(), attribute(10, BMP_STRING, b"\0o\0p\0s\0\0")], Some(("a", "ops"))),
            (vec![attribute(3, T61_STRING, b"Z\xfcrich")], Some(("Zürich", ""))),
            (vec![group], Some(("", "g"))),
            (vec![a.clone(), attribute(10, der::OCTET_STRING, b"ops")], None),
            (vec![a.clone(), attribute(10, BMP_STRING, b"\0o\0")], None),
            (vec![attribute(3, der::PRINTABLE_STRING, b"\xfc")], None),
            (vec![attribute(3, der::UTF8_STRING, b"\xfc")], None),
            (vec![[a, vec![0x30]].concat()], None),
        ] {
            let subject = Subject::parse(&name(&sets)).ok();
            let got =
                subject.as_ref().map(|s| (s.common_name(), s.organizations().collect::<Vec<_>>().join(" ")));
            assert_eq!(got, want.map(|(user, groups)| (user, groups.to_owned())), "{sets:?}");
        }
    }

    #[test]
    fn an_issued_name_has_only_what_approvers_see() {
        let uid = |text: &str| sequence(&[&oid(UID), &tlv(der::UTF8_STRING, text.as_bytes())]);
        let asked = [utf8(3, "first"), uid("7"), utf8(3, "jörg"), utf8(10, "g"), utf8(42, "given name")];
        let asked = Subject::parse(&name(&asked)).unwrap();
        assert_eq!(asked.uid(), Ok("7"));
        assert_eq!(asked.issued(), name(&[attribute(10, der::PRINTABLE_STRING, b"g"), utf8(3, "jörg")]));
        for uids in [vec![uid("")], vec![uid("1"), uid("2")]] {
            assert!(Subject::parse(&name(&uids)).unwrap().uid().is_err());
        }
    }
}
