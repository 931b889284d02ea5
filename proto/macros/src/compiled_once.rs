//! Rewrites an `async fn` into a function that returns a `quorumfs_runtime::CompiledOnce`.
//!
//! Invariant: as in an `async fn`, the future owns every argument, used or not, and drops them in reverse
//! order when the body ends.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::parse::{Parse, ParseStream};
use syn::{Attribute, FnArg, Pat, ReturnType, Signature, Type, Visibility, braced, parse_quote};

/// A function whose body is not parsed, because unoptimized `syn` is slow.
pub(crate) struct Function {
    attributes: Vec<Attribute>,
    visibility: Visibility,
    signature: Signature,
    body: proc_macro2::TokenStream,
}

impl Parse for Function {
    fn parse(input: ParseStream) -> syn::Result<Function> {
        let attributes = input.call(Attribute::parse_outer)?;
        let visibility = input.parse()?;
        let signature: Signature = input.parse()?;
        if signature.asyncness.is_none() || is_generic(&signature) {
            let message = "only an `async fn` that is not generic can be compiled once";
            return Err(syn::Error::new(signature.ident.span(), message));
        }
        let body;
        braced!(body in input);
        Ok(Function {
            attributes,
            visibility,
            signature,
            body: body.parse()?,
        })
    }
}

fn is_generic(signature: &Signature) -> bool {
    let mut inputs = signature.inputs.iter();
    signature.generics.type_params().next().is_some()
        || inputs.any(|input| matches!(input, FnArg::Typed(typed) if matches!(*typed.ty, Type::ImplTrait(_))))
}

pub(crate) fn expand(function: Function) -> TokenStream {
    let Function {
        attributes,
        visibility,
        mut signature,
        body,
    } = function;
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.asyncness = None;
    signature.output = parse_quote!(-> impl ::std::future::Future<Output = #output> + Send);
    let moves: Vec<_> = signature
        .inputs
        .iter_mut()
        .enumerate()
        .map(|(index, input)| move_in(index, input))
        .collect();
    quote! {
        #(#attributes)*
        #[inline(never)]
        #visibility #signature {
            ::quorumfs_runtime::CompiledOnce::new(async move {
                // An async block cannot declare its type, which `?` and coercions need.
                if let ::std::option::Option::Some(never) = ::std::option::Option::None::<#output> {
                    return never;
                }
                #(#moves)*
                #body
            })
        }
    }
    .into()
}

/// Gives `input` a plain name, and returns the statements that move it into the future.
fn move_in(index: usize, input: &mut FnArg) -> proc_macro2::TokenStream {
    let typed = match input {
        FnArg::Receiver(receiver) => {
            let own = receiver.self_token;
            // `self` cannot be bound again, but a use of all of it captures all of it.
            return quote!(let _ = &#own;);
        }
        FnArg::Typed(typed) => typed,
    };
    let pattern = typed.pat.clone();
    if let Pat::Ident(binding) = &mut *typed.pat {
        binding.mutability = None;
        let name = &binding.ident;
        return quote!(let #pattern = #name;);
    }
    let name = format_ident!("argument_{index}");
    *typed.pat = parse_quote!(#name);
    quote!(let #name = #name; let #pattern = #name;)
}
