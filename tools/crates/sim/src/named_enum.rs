//! Enums whose variants are listed and named in reports, trace files and arguments.

/// Declares an enum with `ALL` and `name`, so that neither can omit a variant.
macro_rules! named_enum {
    (
        $(#[$attribute:meta])*
        pub enum $enum_name:ident { $($(#[$doc:meta])* $variant:ident = $name:literal,)* }
    ) => {
        $(#[$attribute])*
        pub enum $enum_name {
            $($(#[$doc])* $variant,)*
        }

        impl $enum_name {
            /// All variants, in the order of their declaration.
            pub const ALL: [$enum_name; [$($name),*].len()] = [$($enum_name::$variant,)*];

            /// The name in reports, trace files and arguments.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $($enum_name::$variant => $name,)* }
            }
        }
    };
}

pub(crate) use named_enum;
