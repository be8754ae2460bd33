use super::*;

fn checked(mut bytes: &[u8]) -> Result<Value<'_>, Error> {
    let value = Value::read(&mut bytes)?;
    value.validate_and_count_elements().map(|_| value)
}

#[test]
fn each_encoding_is_read_and_written_again_as_the_same_value() {
    let cases: [(&[u8], Value<'_>); 18] = [
        (b"\x56\x01", Value::Bool(true)),
        (b"\x43", Value::U32(0)),
        (b"\x52\xff", Value::U32(255)),
        (b"\x70\0\0\x01\0", Value::U32(256)),
        (b"\x44", Value::U64(0)),
        (
            b"\x80\xff\xff\xff\xff\xff\xff\xff\xff",
            Value::U64(u64::MAX),
        ),
        (b"\x51\xfe", Value::I8(-2)),
        (b"\x61\xff\xfe", Value::I16(-2)),
        (b"\x54\xfe", Value::I32(-2)),
        (b"\x55\xfe", Value::I64(-2)),
        (b"\x72\x3f\xc0\0\0", Value::F32(1.5)),
        (b"\x73\0\0\0a", Value::Char(97)),
        (b"\x83\0\0\0\0\0\0\x03\xe8", Value::Timestamp(1_000)),
        (b"\x741234", Value::Decimal(b"1234")),
        (b"\x940123456789abcdef", Value::Decimal(b"0123456789abcdef")),
        (b"\x980123456789abcdef", Value::Uuid(*b"0123456789abcdef")),
        (b"\xb1\0\0\0\x02hi", Value::String("hi")),
        (b"\xa3\x02hi", Value::Symbol("hi")),
    ];
    for (bytes, value) in cases {
        assert_eq!(checked(bytes), Ok(value));
        assert_eq!(
            checked(&Writer::write_to_new_buffer(|out| out.put(value))),
            Ok(value)
        );
        assert_eq!(checked(&bytes[..bytes.len() - 1]), Err(Error::Truncated));
    }
}

#[test]
fn the_elements_of_an_array_share_their_descriptor() {
    let array = checked(b"\xe0\x08\x02\0\xa3\x01d\x50\x07\x08").expect("a valid array");
    let Some(Value::Described(second)) = array.iter_multiple().nth(1) else {
        panic!("{array:?}")
    };
    assert_eq!(
        second.descriptor_and_value(),
        Ok((Value::Symbol("d"), Value::U8(8)))
    );
    assert_eq!(
        checked(&Writer::write_to_new_buffer(|out| out.put(array))),
        Ok(array)
    );
}

#[test]
fn values_that_would_cost_more_than_their_bytes_are_refused() {
    assert_eq!(
        checked(b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40"),
        Err(Error::TooManyElements)
    );
    let nulls = checked(b"\xe0\x02\xff\x40").expect("a valid array");
    let many =
        Writer::write_to_new_buffer(|out| out.list(|list| (0..9).for_each(|_| list.put(nulls))));
    assert_eq!(checked(&many), Err(Error::TooManyElements));
    // 255 elements of two bytes share a descriptor of 250.
    let described = [&b"\xf0\0\0\x03\0\0\0\0\xff\0\xa3\xfa"[..], &[0x60; 761]].concat();
    assert_eq!(checked(&described), Err(Error::TooManyElements));
    let wrap = |inner: BytesMut, _| {
        Writer::write_to_new_buffer(|out| out.list(|list| list.put(Value::from_trusted(&inner))))
    };
    assert_eq!(
        checked(&(0..DEPTH_MAX).fold(BytesMut::new(), wrap)),
        Err(Error::TooDeep)
    );
    assert!(matches!(
        checked(&b"\0\x44".repeat(1_000)),
        Err(Error::Invalid(_))
    ));
    assert!(matches!(
        checked(b"\xc1\x02\x01\x40"),
        Err(Error::Invalid(_))
    ));
}
