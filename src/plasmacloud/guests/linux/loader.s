# The boot sector of the Linux guests: copies three parts of the disk into memory and starts the kernel.
#
# A general boot loader makes many small BIOS reads, each a round trip to the storage server. This one reads in the largest
# chunks that SeaBIOS allows. The builder (boot_area.py) has filled in the kernel's setup header.
#
#   as --32 -o loader.o loader.s && ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o loader.bin loader.o

        .code16
        .globl _start

        .set SETUP_SEGMENT, 0x1000      # The kernel's real-mode code, its stack and the command line.
        .set SETUP_STACK, 0xe000
        .set BUFFER_SEGMENT, 0x2000     # The BIOS reads only into the first MiB.
        .set CHUNK_SECTORS, 128         # 64 KiB, the most that SeaBIOS reads or moves in one call.
        .set BIOS_DATA_SEGMENT, 0xe000
        .set BIOS_DATA_START, 0x8000
        .set FIRST_SECTOR, 2048         # The parts follow each other from here on.

_start: cli
        cld
        xor %ax, %ax
        push $BIOS_DATA_SEGMENT         # Rewriting SeaBIOS's variables makes its calls cheaper; see ../ticker.s.
        pop %ds
        mov $BIOS_DATA_START, %bx
1:      or %ax, (%bx)
        add $2, %bx
        jnz 1b

        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $0x7c00, %sp
        sti
        mov %dl, drive

        mov $parts, %bp
next_part:
        mov (%bp), %edi                 # The address of the part.
        mov 4(%bp), %bx                 # Its number of chunks, or 0 after the last part.
        add $6, %bp
        test %bx, %bx
        jz start_kernel

next_chunk:
        mov %di, target + 2
        mov %edi, %eax
        shr $16, %eax
        mov %al, target + 4
        mov %ah, target + 7
        pushal
        mov $0x42, %ah                  # Extended read.
        mov drive, %dl
        mov $packet, %si
        int $0x13
        jc failed
        mov $0x87, %ah                  # Move a block to extended memory.
        mov $CHUNK_SECTORS * 256, %cx
        mov $descriptors, %si
        int $0x15
        jc failed
        popal
        addl $CHUNK_SECTORS, sector
        add $CHUNK_SECTORS * 512, %edi
        dec %bx
        jnz next_chunk
        jmp next_part

start_kernel:                           # As the Linux/x86 boot protocol prescribes for the 16-bit entry point.
        cli
        mov $SETUP_SEGMENT, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %fs
        mov %ax, %gs
        mov %ax, %ss
        mov $SETUP_STACK, %sp
        ljmp $SETUP_SEGMENT + 0x20, $0

failed: mov $message, %si
        mov $message_end - message, %cx
        mov $0x3f8, %dx                 # The first serial port.
        rep outsb
halt:   hlt
        jmp halt

message:
        .ascii "FAILED: disk error\r\n"
message_end:
drive:  .byte 0

        .balign 4
packet: .word 16, CHUNK_SECTORS, 0, BUFFER_SEGMENT
sector: .quad FIRST_SECTOR

descriptors:
        .fill 16, 1, 0
        .byte 0xff, 0xff, 0, 0, BUFFER_SEGMENT >> 12, 0x93, 0, 0
target: .byte 0xff, 0xff, 0, 0, 0, 0x93, 0, 0
        .fill 16, 1, 0

parts:                                  # The builder appends an address and a number of chunks for each part.
