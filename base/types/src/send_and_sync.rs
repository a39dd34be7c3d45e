//! Shortens the compiler's proofs that futures are `Send`.

/// Proves once that a struct is `Send` and `Sync`. Takes the struct's name and all of its fields.
///
/// Otherwise the compiler walks every type that the struct can reach, again for each future that refers to it. Use
/// it on the handles of large components. It fails to compile if a field is missing, or lacks one of the traits.
#[doc(hidden)]
#[macro_export]
macro_rules! send_and_sync {
    ($name:ident: $($field:ident),+ $(,)?) => {
        const _: fn(&$name) = |$name { $($field),+ }| {
            fn check<T: Send + Sync>(_: &T) {}
            $(check($field);)+
        };
        // SAFETY: every field is `Send`, as checked above, so the compiler would derive this implementation.
        #[allow(unsafe_code)]
        unsafe impl Send for $name {}
        // SAFETY: likewise, every field is `Sync`.
        #[allow(unsafe_code)]
        unsafe impl Sync for $name {}
    };
}
