# A UEFI application that installs itself from a CD, and then counts on all disks. `uefi_ticker.py` describes it.
#
# Assemble:  as --64 -o uefi_ticker.o uefi_ticker.s && objcopy -O binary -j .text uefi_ticker.o uefi_ticker.bin

        .intel_syntax noprefix

        .set PARTITION_START, 2048      # in sectors
        .set PARTITION_SECTORS, 128
        .set STATE_SECTOR, 1
        .set RING_SECTOR, 16
        .set RING_SECTORS, 1008
        .set MAGIC, 0x4B434954          # "TICK"
        .set MAX_DISKS, 16
        .set PM1_STATUS, 0x0600         # where OVMF puts the ACPI registers of QEMU's Q35 machine
        .set PM1_ENABLE, 0x0602
        .set PM1_CONTROL, 0x0604
        .set POWER_BUTTON, 0x0100
        .set SLEEP_S5, 0x2000

        # Offsets in the tables and protocols of the UEFI specification.
        .set RUNTIME_SERVICES, 0x58
        .set BOOT_SERVICES, 0x60
        .set RESET_SYSTEM, 0x68
        .set CREATE_EVENT, 0x50
        .set SET_TIMER, 0x58
        .set WAIT_FOR_EVENT, 0x60
        .set HANDLE_PROTOCOL, 0x98
        .set SET_WATCHDOG_TIMER, 0x100
        .set CONNECT_CONTROLLER, 0x108
        .set LOCATE_HANDLE_BUFFER, 0x138
        .set DEVICE_HANDLE, 0x18
        .set MEDIA, 0x08
        .set READ_BLOCKS, 0x18
        .set WRITE_BLOCKS, 0x20
        .set FLUSH_BLOCKS, 0x28
        .set LOGICAL_PARTITION, 6
        .set BLOCK_SIZE, 12
        .set LAST_BLOCK, 24

# -- the PE header, with one section that has the same offset in the file and in memory --------------------------------

base:   .ascii "MZ"
        .org 0x3C
        .long pe - base
pe:     .ascii "PE\0\0"
        .short 0x8664, 1                # x86-64, one section
        .long 0, 0, 0
        .short section - optional, 0x0022
optional:
        .short 0x020B, 0                # PE32+
        .long file_end - start, 0, 0, start - base, start - base
        .quad 0x400000
        .long 0x1000, 0x200             # the alignment in memory and in the file
        .short 0, 0, 0, 0, 0, 0
        .long 0, memory_end - base, 0x200, 0
        .short 10, 0                    # an EFI application
        .quad 0, 0, 0, 0
        .long 0, 6
        .fill 6, 8, 0                   # no data directories: the code is position-independent
section:
        .ascii ".text\0\0\0"
        .long memory_end - start, start - base, file_end - start, start - base, 0, 0, 0, 0xE0000020

# -- the program -------------------------------------------------------------------------------------------------------
# r15: the boot services; r14d: the counter; r13d: the boot number; r12: the number of disks; rbx: one disk's protocol

        .org 0x1000
start:  sub rsp, 56
        mov [rip + image], rcx
        mov [rip + system], rdx
        mov r15, [rdx + BOOT_SERVICES]
        xor ecx, ecx                    # The firmware would reset the machine after five minutes.
        xor edx, edx
        xor r8d, r8d
        xor r9d, r9d
        call [r15 + SET_WATCHDOG_TIMER]

        xor ecx, ecx                    # The firmware starts the drivers of boot devices only, so start all.
        call locate
1:      mov rcx, [rsi]
        xor edx, edx
        xor r8d, r8d
        mov r9d, 1
        call [r15 + CONNECT_CONTROLLER]
        add rsi, 8
        dec rdi
        jnz 1b

        mov ecx, 2                      # List the whole disks among the block devices.
        call locate
        xor r12d, r12d
1:      mov rcx, [rsi]
        call open_disk
        mov rax, [rbx + MEDIA]
        cmp byte ptr [rax + LOGICAL_PARTITION], 0
        jne 2f
        cmp dword ptr [rax + BLOCK_SIZE], 512
        jne 2f
        cmp r12, MAX_DISKS
        je 2f
        lea rax, [rip + disks]
        mov [rax + 8 * r12], rbx
        inc r12
2:      add rsi, 8
        dec rdi
        jnz 1b
        test r12, r12
        jz fail

        mov rcx, [rip + image]          # A device with larger blocks is the CD.
        lea rdx, [rip + loaded_image_guid]
        lea r8, [rip + result]
        call [r15 + HANDLE_PROTOCOL]
        mov rax, [rip + result]
        mov rcx, [rax + DEVICE_HANDLE]
        call open_disk
        mov rax, [rbx + MEDIA]
        cmp dword ptr [rax + BLOCK_SIZE], 512
        je resume

install:                                # The partition table comes last, so an interrupted installation starts over.
        lea rsi, [rip + installing]
        call print
        xor r8d, r8d
        mov r9d, PARTITION_SECTORS * 512
        mov eax, READ_BLOCKS
        call transfer
        mov rbx, [rip + disks]
        mov r8d, PARTITION_START
        mov r9d, PARTITION_SECTORS * 512
        mov eax, WRITE_BLOCKS
        call transfer
        call flush
        call clear
        mov byte ptr [rip + buffer + 450], 0xEF
        mov dword ptr [rip + buffer + 454], PARTITION_START
        mov dword ptr [rip + buffer + 458], PARTITION_SECTORS
        mov word ptr [rip + buffer + 510], 0xAA55
        xor r8d, r8d
        call write_sector
        call flush
        lea rsi, [rip + installed]
        call print
        mov rax, [rip + system]
        mov rax, [rax + RUNTIME_SERVICES]
        xor ecx, ecx
        xor edx, edx
        xor r8d, r8d
        xor r9d, r9d
        call [rax + RESET_SYSTEM]

resume: mov dx, PM1_ENABLE
        mov ax, POWER_BUTTON
        out dx, ax
        xor r13d, r13d                  # Continue after the newest tick that every used disk has.
        mov r14d, -1
        xor ebp, ebp
1:      lea rax, [rip + disks]
        mov rbx, [rax + 8 * rbp]
        mov r8d, STATE_SECTOR
        mov r9d, 512
        mov eax, READ_BLOCKS
        call transfer
        lea rsi, [rip + disk]
        call print
        mov rax, [rbx + MEDIA]
        mov edi, [rax + LAST_BLOCK]
        inc edi
        call print_number
        mov edi, [rip + buffer + 4]
        call print_number
        mov eax, [rip + buffer + 4]
        dec eax                         # An unused disk has 0, which becomes the largest number.
        cmp eax, r14d
        cmovb r14d, eax
        mov eax, [rip + buffer + 8]
        cmp eax, r13d
        cmova r13d, eax
        inc rbp
        cmp rbp, r12
        jb 1b
        inc r14d
        inc r13d
        lea rsi, [rip + boot]
        mov edi, r13d
        call print_line

        mov ecx, 0x80000000             # a periodic timer of 50 ms
        xor edx, edx
        xor r8d, r8d
        xor r9d, r9d
        lea rax, [rip + timer]
        mov [rsp + 32], rax
        call [r15 + CREATE_EVENT]
        mov rcx, [rip + timer]
        mov edx, 1
        mov r8d, 500000
        call [r15 + SET_TIMER]

tick:   inc r14d
        call clear
        mov eax, MAGIC
        mov [rip + buffer], eax
        mov [rip + buffer + 4], r14d
        mov [rip + buffer + 8], r13d
        xor eax, r14d
        xor eax, r13d
        mov [rip + buffer + 16], eax
        xor ebp, ebp
1:      lea rax, [rip + disks]
        mov rbx, [rax + 8 * rbp]
        mov eax, r14d
        xor edx, edx
        mov ecx, RING_SECTORS
        div ecx
        lea r8d, [rdx + RING_SECTOR]
        call write_sector
        mov rax, [rbx + MEDIA]
        mov r8, [rax + LAST_BLOCK]
        call write_sector
        call flush                      # After a power cut, the state is never ahead of the ring.
        mov r8d, STATE_SECTOR
        call write_sector
        call flush
        inc rbp
        cmp rbp, r12
        jb 1b
        lea rsi, [rip + ticked]
        mov edi, r14d
        call print_line
        mov ecx, 1
        lea rdx, [rip + timer]
        lea r8, [rip + result]
        call [r15 + WAIT_FOR_EVENT]
        mov dx, PM1_STATUS
        in ax, dx
        test ax, POWER_BUTTON
        jz tick
        mov dx, PM1_CONTROL
        mov ax, SLEEP_S5
        out dx, ax
1:      hlt
        jmp 1b

fail:   lea rsi, [rip + failed]
        call print
1:      hlt
        jmp 1b

# -- subroutines -------------------------------------------------------------------------------------------------------

locate: sub rsp, 40                     # Return rdi handles at rsi: all (ecx = 0), or those of block devices (2).
        lea rdx, [rip + block_io_guid]
        xor r8d, r8d
        lea r9, [rip + count]
        lea rax, [rip + result]
        mov [rsp + 32], rax
        call [r15 + LOCATE_HANDLE_BUFFER]
        mov rsi, [rip + result]
        mov rdi, [rip + count]
        jmp check

open_disk:                              # Return the block protocol of the handle rcx in rbx.
        sub rsp, 40
        lea rdx, [rip + block_io_guid]
        lea r8, [rip + result]
        call [r15 + HANDLE_PROTOCOL]
        mov rbx, [rip + result]
        jmp check

write_sector:                           # Write the buffer to the sector r8.
        mov r9d, 512
        mov eax, WRITE_BLOCKS
transfer:                               # Read or write (rax) r9 bytes of the buffer at the block r8.
        sub rsp, 40
        mov rcx, rbx
        mov rdx, [rbx + MEDIA]
        mov edx, [rdx]
        lea r10, [rip + buffer]
        mov [rsp + 32], r10
        call [rbx + rax]
        jmp check

flush:  sub rsp, 40
        mov rcx, rbx
        call [rbx + FLUSH_BLOCKS]
check:  add rsp, 40
        test rax, rax
        jnz fail
        ret

clear:  lea rdi, [rip + buffer]
        mov ecx, 512
        xor eax, eax
        rep stosb
        ret

print_line:                             # Print the text at rsi, the number in edi, and the end of the line.
        call print
        call print_number
        lea rsi, [rip + newline]
print:  lodsb
        test al, al
        jz 1f
        call put
        jmp print
1:      ret

print_number:                           # Print a space and edi as eight hexadecimal digits.
        mov al, ' '
        call put
        mov ecx, 8
1:      rol edi, 4
        mov eax, edi
        and eax, 15
        lea rdx, [rip + digits]
        mov al, [rdx + rax]
        call put
        loop 1b
        ret

put:    mov ah, al                      # Send al to the first serial port.
        mov dx, 0x3FD
1:      in al, dx
        test al, 0x20
        jz 1b
        mov al, ah
        mov dx, 0x3F8
        out dx, al
        ret

digits:         .ascii "0123456789ABCDEF"
installing:     .asciz "\ninstalling\n"
installed:      .asciz "installed\n"
disk:           .asciz "\ndisk"
boot:           .asciz "\nboot"
ticked:         .asciz "tick"
failed:         .asciz "\nfailed\n"
newline:        .asciz "\n"

        .balign 8, 0
loaded_image_guid:
        .long 0x5B1B31A1, 0x11D29562, 0xA0003F8E, 0x3B7269C9
block_io_guid:
        .long 0x964E5B21, 0x11D26459, 0xA000398E, 0x3B7269C9
image:  .quad 0
system: .quad 0
result: .quad 0
count:  .quad 0
timer:  .quad 0
disks:  .fill MAX_DISKS, 8, 0

        .org 0x2000
file_end:
        .set buffer, file_end
        .set memory_end, buffer + PARTITION_SECTORS * 512
