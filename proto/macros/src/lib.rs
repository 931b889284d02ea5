//! Procedural macros that keep builds short. They do not change what the code does.

mod commit;
mod compiled_once;

use proc_macro::TokenStream;
use quote::quote;
use syn::{ItemStruct, parse_macro_input};

/// Implements `Send` and `Sync` for a struct, and fails to compile unless every field has both.
///
/// The compiler would infer the same, but it repeats the inference for each future and handler that can reach
/// the struct, and visits every type inside it each time. For a node's components that took half of the
/// compile time. Derive this on large structs that many futures share.
///
/// ```
/// #[derive(quorumfs_macros::ThreadSafe)]
/// struct Counter(std::sync::Mutex<u64>);
/// ```
///
/// ```compile_fail
/// #[derive(quorumfs_macros::ThreadSafe)]
/// struct Counter(std::cell::Cell<u64>);
/// ```
#[proc_macro_derive(ThreadSafe)]
pub fn thread_safe(item: TokenStream) -> TokenStream {
    let item = parse_macro_input!(item as ItemStruct);
    let name = &item.ident;
    let fields = item.fields.iter().map(|field| &field.ty);
    let (parameters, arguments, bounds) = item.generics.split_for_impl();
    quote! {
        const _: () = {
            fn require<T: Send + Sync + ?Sized>() {}
            fn check_fields #parameters () #bounds {
                #(require::<#fields>();)*
            }
        };
        // SAFETY: `check_fields` demands what the automatic implementations would.
        unsafe impl #parameters Send for #name #arguments #bounds {}
        unsafe impl #parameters Sync for #name #arguments #bounds {}
    }
    .into()
}

/// Compiles the body of an `async fn` only in its own crate, and not again in each crate that polls it.
///
/// Put this on functions that other crates await, directly or through a generic function. The future must be
/// `Send`. It costs an indirect call for each poll, and no allocation; see `quorumfs_runtime::CompiledOnce`.
#[proc_macro_attribute]
pub fn compiled_once(_: TokenStream, item: TokenStream) -> TokenStream {
    compiled_once::expand(parse_macro_input!(item as compiled_once::Function))
}

/// Expands to the text for `--version`: the calling package's version and, in a Git checkout, the commit, as
/// in `0.3.0 (1a2b3c4)`.
///
/// Call it only in a `main.rs`, because every commit recompiles the caller. A build script would recompile
/// the package's library too.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let (suffix, files) = match commit::current() {
        Some(commit) => (format!(" ({})", commit.id), commit.files),
        None => Default::default(),
    };
    quote! {{
        // Cargo watches included files. The unused constants do not reach the binary.
        #(const _: &[u8] = include_bytes!(#files);)*
        concat!(env!("CARGO_PKG_VERSION"), #suffix)
    }}
    .into()
}
