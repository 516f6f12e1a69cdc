//! Certificate requests (PKCS #10).

use std::net::IpAddr;

use x509_parser::prelude::FromDer;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::der::{self, Element, oid, tlv};
use crate::signature::{self, Algorithm, Strength};
use crate::{Error, Subject};

const WHAT: &str = "certificate request";
pub(crate) const ATTRIBUTES: u8 = 0xa0;
const EXTENSION_REQUEST: &[u64] = &[1, 2, 840, 113549, 1, 9, 14];
const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;

/// What a request asks for. Of its extensions only the alternative names count.
#[derive(Clone, Debug)]
pub struct Request {
    pub subject: Subject,
    pub names: AlternativeNames,
    /// The SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    signed: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlternativeNames {
    pub dns: Vec<String>,
    /// An IPv4 address in IPv6's notation counts as IPv4.
    pub addresses: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<String>,
    /// Whether there were names of further kinds, which no certificate gets.
    others: bool,
}

impl Request {
    /// Reads the first PEM block. See [`Request::check_signature`].
    pub fn parse(pem: &[u8]) -> Result<Request, Error> {
        let block = x509_parser::pem::parse_x509_pem(pem).ok().map(|(_, block)| block);
        let block = block.filter(|block| block.label == "CERTIFICATE REQUEST").ok_or(Error::NoRequest)?;
        Request::from_der(&block.contents)
    }

    /// See [`Request::check_signature`].
    pub fn from_der(bytes: &[u8]) -> Result<Request, Error> {
        let [info, algorithm, signature] = Element::only(bytes, WHAT)?.parts(der::SEQUENCE, WHAT)?[..] else {
            return Err(Error::Malformed(WHAT));
        };
        let [_version, subject, key, attributes] = info.parts(der::SEQUENCE, WHAT)?[..] else {
            return Err(Error::Malformed(WHAT));
        };
        let (der::BIT_STRING, [0, signature @ ..]) = (signature.tag, signature.content) else {
            return Err(Error::Malformed("signature"));
        };
        // The key is copied into certificates as it is.
        if key.parts(der::SEQUENCE, "public key")?.len() != 2 {
            return Err(Error::Malformed("public key"));
        }
        Ok(Request {
            subject: Subject::parse(subject.whole)?,
            names: requested_names(attributes)?,
            public_key: key.whole.to_vec(),
            signed: info.whole.to_vec(),
            algorithm: algorithm.whole.to_vec(),
            signature: signature.to_vec(),
        })
    }

    /// Checks that the requester holds the key.
    pub fn check_signature(&self) -> Result<(), Error> {
        let (_, key) =
            SubjectPublicKeyInfo::from_der(&self.public_key).map_err(|_| Error::Malformed("public key"))?;
        let (_, algorithm) =
            AlgorithmIdentifier::from_der(&self.algorithm).map_err(|_| Error::Malformed(WHAT))?;
        signature::verify(
            &key,
            Algorithm::named(&algorithm)?,
            Strength::Legacy,
            &self.signed,
            &self.signature,
        )
    }

    /// What the request asks for that its certificate would not say. No automatic approver accepts such a request:
    /// another signer might read it differently.
    pub fn ambiguity(&self) -> Option<&'static str> {
        self.subject.ambiguity().or(self.names.others.then_some("an alternative name is of an unknown kind"))
    }
}

fn requested_names(attributes: Element<'_>) -> Result<AlternativeNames, Error> {
    let mut found = None;
    for attribute in attributes.parts(ATTRIBUTES, WHAT)? {
        let [id, values] = attribute.parts(der::SEQUENCE, WHAT)?[..] else {
            return Err(Error::Malformed(WHAT));
        };
        if id.whole != oid(EXTENSION_REQUEST) {
            continue;
        }
        let [extensions] = values.parts(der::SET, WHAT)?[..] else { return Err(Error::Malformed(WHAT)) };
        for extension in extensions.parts(der::SEQUENCE, WHAT)? {
            let [id, .., value] = extension.parts(der::SEQUENCE, WHAT)?[..] else {
                return Err(Error::Malformed(WHAT));
            };
            if id.whole == oid(ALTERNATIVE_NAMES)
                && found.replace(AlternativeNames::parse(value.content)?).is_some()
            {
                return Err(Error::Malformed("certificate request: it has two lists of alternative names"));
            }
        }
    }
    Ok(found.unwrap_or_default())
}

impl AlternativeNames {
    pub(crate) fn parse(bytes: &[u8]) -> Result<AlternativeNames, Error> {
        const WHAT: &str = "alternative name";
        let mut names = AlternativeNames::default();
        for name in Element::only(bytes, WHAT)?.parts(der::SEQUENCE, WHAT)? {
            let text = || {
                let text = std::str::from_utf8(name.content).ok().filter(|text| text.is_ascii());
                text.map(str::to_owned).ok_or(Error::Malformed(WHAT))
            };
            match name.tag {
                DNS => names.dns.push(text()?),
                EMAIL => names.emails.push(text()?),
                URI => names.uris.push(text()?),
                IP => {
                    let v4 = <[u8; 4]>::try_from(name.content).map(IpAddr::from);
                    let v6 = <[u8; 16]>::try_from(name.content).map(IpAddr::from);
                    names.addresses.push(v4.or(v6).map_err(|_| Error::Malformed(WHAT))?.to_canonical());
                }
                _ => names.others = true,
            }
        }
        Ok(names)
    }

    /// The value of the extension for a certificate issued for these names; `None` if there are none.
    pub fn issued(&self) -> Option<Vec<u8>> {
        let texts = |tag, texts: &[String]| texts.iter().flat_map(|text| tlv(tag, text.as_bytes())).collect();
        let addresses = self.addresses.iter().flat_map(|address| match address {
            IpAddr::V4(address) => tlv(IP, &address.octets()),
            IpAddr::V6(address) => tlv(IP, &address.octets()),
        });
        let all: [Vec<u8>; 4] =
            [texts(DNS, &self.dns), texts(EMAIL, &self.emails), addresses.collect(), texts(URI, &self.uris)];
        Some(all.concat()).filter(|all| !all.is_empty()).map(|all| tlv(der::SEQUENCE, &all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::der::sequence;
    use crate::testing::{Key, common_names, pem};

    /// A request with one attribute for each list of alternative names.
    fn request(users: &[&str], lists: &[Vec<u8>], key: &Key, signer: &Key) -> Result<Request, Error> {
        let attribute = |names: &Vec<u8>| {
            let extension = der::extension(ALTERNATIVE_NAMES, false, &sequence(&[names]));
            sequence(&[&oid(EXTENSION_REQUEST), &tlv(der::SET, &sequence(&[&extension]))])
        };
        let attributes: Vec<u8> = lists.iter().flat_map(attribute).collect();
        let info = sequence(&[
            &der::positive(&[0]),
            &common_names(users),
            &key.public(),
            &tlv(ATTRIBUTES, &attributes),
        ]);
        Request::parse(pem("CERTIFICATE REQUEST", &signer.signed(&info)).as_bytes())
    }

    #[test]
    fn only_the_holder_of_a_key_requests_a_certificate_for_it() {
        for (key, other) in [(Key::p256(), Key::p256()), (Key::p521(), Key::p521())] {
            assert_eq!(request(&["a"], &[], &key, &key).unwrap().check_signature(), Ok(()));
            let forged = request(&["a"], &[], &key, &other).unwrap().check_signature();
            assert_eq!(forged.unwrap_err().to_string(), "x509: ECDSA verification failure");
        }
    }

    #[test]
    fn requests_that_can_be_read_in_two_ways_are_marked_or_refused() {
        let (key, dns) = (Key::p256(), tlv(DNS, b"a"));
        let read = |users: &[&str], lists: &[Vec<u8>]| request(users, lists, &key, &key);
        assert_eq!(read(&["a"], std::slice::from_ref(&dns)).unwrap().ambiguity(), None);
        assert_eq!(read(&["a", "b"], &[]).unwrap().ambiguity(), Some("the subject has several common names"));
        assert!(read(&["a"], &[dns.clone(), tlv(DNS, b"b")]).is_err());
        assert!(read(&["a"], &[tlv(IP, &[10, 0, 0, 0, 255, 0, 0, 0])]).is_err());
        assert!(read(&["a"], &[[&dns[..], &[DNS]].concat()]).is_err());

        let mapped = "::ffff:10.0.0.1".parse::<std::net::Ipv6Addr>().unwrap().octets();
        let odd = read(&["a"], &[[dns.clone(), tlv(0xa4, &common_names(&["b"])), tlv(IP, &mapped)].concat()])
            .unwrap();
        assert!(odd.ambiguity().is_some());
        assert_eq!(odd.names.issued(), Some(sequence(&[&dns, &tlv(IP, &[10, 0, 0, 1])])));
        assert_eq!(Request::parse(pem("CERTIFICATE", b"x").as_bytes()).unwrap_err(), Error::NoRequest);
    }
}
