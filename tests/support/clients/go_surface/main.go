// This program prints one line per fact that a program can rely on in a compiled package. Its argument is the package's
// file of export data.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"log"
	"os"
	"strings"
)

// unkeyedFieldsMax is the size of the largest struct that programs plausibly write without field names.
const unkeyedFieldsMax = 4

func main() {
	open := func(string) (io.ReadCloser, error) { return os.Open(os.Args[1]) }
	client, err := importer.ForCompiler(token.NewFileSet(), "gc", open).Import("client")
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range client.Scope().Names() {
		if !token.IsExported(name) {
			continue
		}
		switch object := client.Scope().Lookup(name).(type) {
		case *types.TypeName:
			printType(name, object.Type())
		case *types.Const:
			fmt.Println("const", name, format(object.Type()), object.Val())
		default:
			fmt.Println("value", name, format(object.Type()))
		}
	}
}

func printType(name string, named types.Type) {
	if fields, isStruct := named.Underlying().(*types.Struct); isStruct {
		fmt.Println("type", name, "struct")
		printFields(name, fields)
	} else {
		fmt.Println("type", name, format(named.Underlying()))
	}
	if types.Comparable(named) {
		fmt.Println("comparable", name)
	}
	// A method set includes the methods of embedded fields.
	for prefix, receiver := range map[string]types.Type{"": named, "*": types.NewPointer(named)} {
		for methods, index := types.NewMethodSet(receiver), 0; index < methods.Len(); index++ {
			if method := methods.At(index).Obj(); method.Exported() {
				fmt.Println("method", prefix+name+"."+method.Name(), format(method.Type()))
			}
		}
	}
}

func printFields(name string, fields *types.Struct) {
	var names []string
	for index := 0; index < fields.NumFields(); index++ {
		if field := fields.Field(index); field.Exported() {
			names = append(names, field.Name())
			fmt.Println("field", name+"."+field.Name(), format(field.Type()), field.Embedded(), fields.Tag(index))
		}
	}
	if len(names) == fields.NumFields() && len(names) <= unkeyedFieldsMax {
		fmt.Println("literal", name, strings.Join(names, ","))
	}
}

// format omits the names of parameters, because no program depends on them.
func format(value types.Type) string {
	signature, isFunction := value.(*types.Signature)
	if !isFunction {
		return types.TypeString(value, (*types.Package).Name)
	}
	list := func(values *types.Tuple) (formatted []string) {
		for index := 0; index < values.Len(); index++ {
			formatted = append(formatted, format(values.At(index).Type()))
		}
		return formatted
	}
	return fmt.Sprint("func", list(signature.Params()), list(signature.Results()), signature.Variadic())
}
