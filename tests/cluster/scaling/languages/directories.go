// Walks, syncs or removes a directory in Go's usual way: directories ACTION DIRECTORY.
package main

import (
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
)

func main() {
	top := os.Args[2]
	switch os.Args[1] {
	case "walk":
		count := 0
		check(filepath.WalkDir(top, func(_ string, entry fs.DirEntry, err error) error {
			if err == nil && entry.IsDir() {
				count++
			}
			return err
		}))
		fmt.Println(count)
	case "sync":
		for round := 0; round < 10; round++ {
			save(top)
		}
	default:
		check(os.RemoveAll(top))
	}
}

func save(directory string) {
	file, err := os.Create(filepath.Join(directory, "draft"))
	check(err)
	_, err = file.WriteString("x")
	check(err)
	check(file.Sync())
	check(file.Close())
	check(os.Rename(file.Name(), filepath.Join(directory, "saved")))
	opened, err := os.Open(directory)
	check(err)
	check(opened.Sync())
	check(opened.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
